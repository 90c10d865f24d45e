// The search of the manual: ranks its sections by BM25. It replaces Zensical's worker, and has the same messages.
// That worker finds only sections with every word in exactly the typed form, so ordinary questions have no result.
"use strict";

const SET_UP = 0;
const READY = 1;
const QUERY = 2;
const RESULT = 3;
const PAGE_SIZE = 10;

// The usual parameters of BM25.
const SATURATION = 1.2;
const LENGTH_EFFECT = 0.6;
// What a word adds in a section's heading, and in the titles above that. In the text, it adds at most 1 + SATURATION.
// A short heading says more about each of its words, and adds up to twice as much.
const HEADING_WEIGHT = 1.6;
const CONTEXT_WEIGHT = 1.5;
// A section that has the query literally, such as the name of a setting, gains this factor.
const LITERAL_FACTOR = 1.5;
// Most readers are operators with a task, so these pages rank lower.
const BACKGROUND = /^(design\/|reference\/|architecture|performance|testing|contributing|changelog|.*upgrade-older)/;
const BACKGROUND_FACTOR = 0.45;
// Each further hit on the same page loses this factor, so that one page doesn't fill the first results.
const SAME_PAGE_FACTOR = 0.8;
// The last word may be unfinished. From this length on, it also matches the words that begin with it.
const PREFIX_LENGTH_MIN = 3;
const PREFIX_FACTOR = 0.5;
const STOP_WORDS = new Set([
  ..."a an and are can do does for from i in is it my of on or our s the to we with".split(" "),
  ..."how what when where which why".split(" "),
]);

// The manual has one term for each thing. These everyday words find it too.
const SYNONYM_FACTOR = 0.8;
const TERMS = {
  capacity: "sizing hardware",
  check: "validate verify",
  container: "docker podman",
  corrupt: "checksum damaged broken",
  deactivate: "block disable",
  delete: "erase wipe destroy",
  disk: "drive ssd",
  limit: "throttle cap",
  link: "wan network bandwidth",
  machine: "host node",
  move: "migrate relocate",
  partition: "offline disconnected isolated outage",
  peer: "node",
  project: "tenant customer",
  quota: "limit",
  refuse: "reject deny",
  renew: "rotate expire",
  repair: "fix heal",
  restart: "reboot patch",
  restore: "recover",
  retire: "decommission close remove",
  retention: "keep kept",
  server: "vm instance",
  theft: "stolen compromised",
  upgrade: "update",
  zone: "site region datacenter datacentre",
};

const knownStems = new Map();
let sections = [];
let postings = new Map();

/** Reduce a word to a form that its inflections share: "copies" and "copying" both become "copi". */
function stem(word) {
  const singular = word.toLowerCase().replace(/(?<=..[^s])s$/, "");
  const bare = singular.replace(/(?<=...)(ation|ing|ion|ed|e)$/, "").replace(/(?<=....)at$/, "");
  return bare.replace(/y$/, "i").replace(/(?<=..)([^aeiou])\1$/, "$1");
}

/** Return the words of HTML outside its tags and entities, each with its stem and position. */
function findWords(html) {
  const words = [];
  for (const { 1: word, index } of html.matchAll(/<[^>]*>|&#?\w+;|([\p{L}\p{N}]+)/gu)) {
    if (!word) continue;
    if (!knownStems.has(word)) knownStems.set(word, stem(word));
    words.push({ stem: knownStems.get(word), start: index, end: index + word.length });
  }
  return words;
}

/** Index the sections: `postings` gets, for each stem, its weight in each section that has it. */
function buildIndex(items) {
  sections = items.map((item) => ({ ...item, words: findWords(item.text) }));
  postings = new Map();
  const meanLength = sections.reduce((sum, section) => sum + section.words.length, 0) / sections.length;
  let outline = [];
  sections.forEach((section, id) => {
    const add = (stem, weight) => {
      if (!postings.has(stem)) postings.set(stem, new Map());
      const weights = postings.get(stem);
      weights.set(id, (weights.get(id) ?? 0) + weight);
    };
    const counts = new Map();
    for (const word of section.words) counts.set(word.stem, (counts.get(word.stem) ?? 0) + 1);
    const damping = SATURATION * (1 - LENGTH_EFFECT + (LENGTH_EFFECT * section.words.length) / meanLength);
    for (const [stem, count] of counts) add(stem, (count * (1 + SATURATION)) / (count + damping));
    const heading = stemsOf(section.title);
    for (const stem of heading) add(stem, HEADING_WEIGHT * (1 + 1 / heading.size));
    const parents = outline.slice(0, section.level - 1);
    const nameInNavigation = section.path?.at(-1) ?? "";
    for (const stem of stemsOf([nameInNavigation, ...parents].join(" "))) add(stem, CONTEXT_WEIGHT);
    outline = [...parents, section.title];
  });
}

/** Return the stems of a title. An alert's name, such as ZoneDown, counts both as a whole and as its words. */
function stemsOf(html) {
  const separated = html.replace(/(?<=\p{Ll})(?=\p{Lu})/gu, " ");
  return new Set(findWords(`${html} ${separated}`).map((word) => word.stem));
}

/** Return the stems of the manual's terms for an everyday word. */
function findTerms(word) {
  const terms = Object.keys(TERMS).filter((term) => stemsOf(TERMS[term]).has(stem(word)));
  return terms.map(stem);
}

/** Return, for each meaningful word of a query, the stems that it matches, each with a factor for its score. */
function parseQuery(query) {
  const typed = query.toLowerCase().match(/[\p{L}\p{N}]+/gu) ?? [];
  const meaningful = typed.filter((word) => !STOP_WORDS.has(word));
  return (meaningful.length ? meaningful : typed).map((word) => {
    const mayContinue = word === typed.at(-1) && word.length >= PREFIX_LENGTH_MIN;
    const longer = mayContinue ? [...postings.keys()].filter((known) => known.startsWith(word)) : [];
    return new Map([
      ...longer.map((known) => [known, PREFIX_FACTOR]),
      ...findTerms(word).map((term) => [term, SYNONYM_FACTOR]),
      [stem(word), 1],
    ]);
  });
}

/** Return the score of each section for one word of a query. A rare word counts for more than a common one. */
function scoreWord(factors) {
  const scores = new Map();
  for (const [stem, factor] of factors) {
    for (const [id, weight] of postings.get(stem) ?? []) scores.set(id, Math.max(scores.get(id) ?? 0, factor * weight));
  }
  const rarity = Math.log(1 + (sections.length - scores.size + 0.5) / (scores.size + 0.5));
  return new Map([...scores].map(([id, score]) => [id, rarity * score]));
}

/** Return the IDs of the sections that have any word of the query, the best first. */
function rank(query, words) {
  const byWord = words.map(scoreWord);
  const literal = query.trim().toLowerCase();
  const scored = [...new Set(byWord.flatMap((scores) => [...scores.keys()]))].map((id) => {
    const { location, title, text } = sections[id];
    let score = byWord.reduce((sum, scores) => sum + (scores.get(id) ?? 0), 0);
    if (`${title} ${text}`.toLowerCase().includes(literal)) score *= LITERAL_FACTOR;
    if (BACKGROUND.test(location)) score *= BACKGROUND_FACTOR;
    return { id, score };
  });
  const bestFirst = (first, second) => second.score - first.score;
  const hitsByPage = new Map();
  for (const hit of scored.sort(bestFirst)) {
    const [page] = sections[hit.id].location.split("#");
    const earlier = hitsByPage.get(page) ?? 0;
    hit.score *= SAME_PAGE_FACTOR ** earlier;
    hitsByPage.set(page, earlier + 1);
  }
  return scored.sort(bestFirst).map(({ id }) => id);
}

/** Return a section as the search dialog expects it, with the places to highlight. */
function describeHit(id, words) {
  const highlight = (field, found) => {
    const hits = found.filter((word) => words.some((factors) => factors.has(word.stem)));
    const ranges = hits.map(({ start, end }) => ({ start, end, value: end - start }));
    return { field, value: { highlight: { ranges } } };
  };
  return { id, matches: [highlight("title", findWords(sections[id].title)), highlight("text", sections[id].words)] };
}

/** Return one page of results. The dialog appends it to the earlier pages if it has `prev`. */
function search({ input, page }) {
  const query = typeof input === "string" ? input : "";
  const words = parseQuery(query);
  const ids = rank(query, words);
  const from = page?.from ?? 0;
  const to = from + PAGE_SIZE;
  return {
    items: ids.slice(from, to).map((id) => describeHit(id, words)),
    pagination: {
      total: ids.length,
      prev: from ? { from: from - PAGE_SIZE } : undefined,
      next: to < ids.length ? { from: to } : undefined,
    },
  };
}

self.onmessage = ({ data: message }) => {
  if (message.type === SET_UP) {
    buildIndex(message.data.items);
    self.postMessage({ type: READY });
  } else if (message.type === QUERY) {
    self.postMessage({ type: RESULT, data: search(message.data) });
  }
};
