// What is wrong with the page as it is drawn now: contrast below WCAG's 4.5, controls without a name, and overflow.
() => {
  const channels = (colour) => colour.match(/[\d.]+/g).map(Number);
  const luminance = (colour) => {
    const linear = (value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4);
    const [red, green, blue] = channels(colour).map((value) => linear(value / 255));
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
  };
  const behind = (element) => {
    const colour = getComputedStyle(element).backgroundColor;
    return channels(colour)[3] === 0 ? behind(element.parentElement) : colour;
  };
  const found = [];
  for (const element of document.body.querySelectorAll("*")) {
    if (!element.checkVisibility()) continue;
    const text = [...element.childNodes].map((node) => node.data ?? "").join("").trim();
    const [one, other] = [getComputedStyle(element).color, behind(element)].map((colour) => luminance(colour) + 0.05);
    const contrast = Math.max(one, other) / Math.min(one, other);
    if (text && contrast < 4.5) found.push(`"${text}" has a contrast of ${contrast.toFixed(2)}`);
    const name = element.ariaLabel || element.labels?.[0]?.textContent || element.textContent.trim();
    if (element.matches("button, input") && !name) found.push(`${element.outerHTML} has no name`);
  }
  for (const box of [document.documentElement, ...document.querySelectorAll("dialog[open], .tile, .card, .panel")]) {
    if (box.scrollWidth > box.clientWidth) found.push(`${box.nodeName} ${box.id} ${box.className} overflows`);
  }
  return found;
}
