"""Recognises the usual forms of secrets in free text. This is a heuristic: it misses a secret without a label or shape.

Tenants choose the text, so matching must take linear time. An unbounded repetition may therefore begin only at the
start of a run of its characters.
"""

import re

# Cloudbase-init, for example, reads the administrator's password from the metadata.
_IN_METADATA_KEY = re.compile(r"(?i)pass|pwd|secret|token|credential|(private|api|access).?key|user.?data")
_WORD_BREAK = re.compile(r"[\W_]+|(?<=[a-z])(?=[A-Z])")
_SECRET_NAME = re.compile(
    r"(pass(words?|wd|phrase|code)|pwd|secrets?|token|credentials?|psk|_(pass|pw|creds)"
    r"|([a-z0-9]_|api|access|private|priv|secret|shared|auth|master|license|encryption)keys?)"
    r"(_(data|hash|hex|b64|base|base64|value))?_?\d{0,3}$"
)
_ORDINARY_KEY = re.compile(r"_(public|pub|ssh|authorized|primary|foreign|sort|partition|shard|routing|cache|tag)_key")
_ASSIGNMENT = re.compile(r"""(?<![\w.-])([\w.-]+)[\\"' \t]*(?:=>|[:=>])(?=[\\"'\s]*([^\\"'\s,;}]{1,20}))""")
_SWITCH = re.compile(r"(?i)(|true|false|yes|no|on|off|none|null|enabled|disabled|required|optional)\.?")
_SHAPE = re.compile(
    r"""PRIVATE[ ]KEY | PuTTY-User-Key-File | OpenVPN[ ]Static[ ]key | AGE-SECRET-KEY-1
    | ://[^\s/:]*:(?!\d{1,5}/)[^\s@"]{1,256}@ | ://\w{20,256}@           # a URL with a password or a token
    | [?&](?i:key|sig|temp_url_sig|x-amz-signature)=[^\s&]{16} | hooks\.slack\.com/services/
    | (?i:authorization[\\"':= ]{1,8}(basic|bearer|token)[ ]\S | bearer[ ][\w.~+/-]{20})
    | --(password|token|secret|psk|api-key)[ ][^\s-]
    | \$(1|2[aby]|5|6|y|apr1|argon2id?)\$[\w./$=,]{12}                  # a password's hash
    | (?<![\w+/-])(
        (AKIA|ASIA)[A-Z0-9]{16}\b | AIza[\w-]{35}(?![\w+/-])            # AWS, Google
        | gh[pousr]_\w{30} | github_pat_\w{20} | gl(pat|rt)-[\w-]{20}   # GitHub, GitLab
        | xox[abprs]-[\w-]{10} | [sr]k_(live|test)_\w{16}               # Slack, Stripe
        | hv[sb]\.[\w-]{20} | sk-(\w{32}|(proj|ant)-[\w-]{32})          # Vault, model APIs
        | gAAAAA[\w-]{40} | AQ[\w+/]{36}== | eyJ[\w-]{8,}\.eyJ          # Keystone, Ceph, JWT
    )""",
    re.VERBOSE,
)
_PROSE = re.compile(
    r"(?i)\b(?P<account>(console|root|admin) )?"
    r"(?:(?P<password>pass(word|wd|phrase|code)|pwd?|psk)|login|credentials|secret|token|pin"
    r"|(api|access|secret|shared|encryption|license) key)"
    r"(?=( for \S{1,40})?(?P<verb> is)?[\s:=]{1,8}(\w{1,32} / )?(?P<word>\S{1,64}))"
)
_ORDINARY_WORD = re.compile(
    r"(?i)(node|host|server|service|page|portal|manager|policy|reset|rotation|login|auth|authentication|v|ipv|oauth"
    r"|is|in|on|at|by|to|as|of|for|from|via|with|and|or|not|only|the|a|set|kept|expires|[a-z]+ed)[-\d]*|https?://.*"
)
_UNLIKE_A_WORD = re.compile(r"(?i)[a-z].*[\d!#$%*/:@]|[\d!#$%*].*[a-z]|^\d{4,}$")


def is_secret(key: str, value: str) -> bool:
    """Return whether an item of metadata looks like a secret, by its key or by its value."""
    return bool(_IN_METADATA_KEY.search(key)) or _assigns_secret(key, value) or has_secret(key) or has_secret(value)


def has_secret(text: str) -> bool:
    """Return whether any part of the text looks like a secret."""
    return (
        _SHAPE.search(text) is not None
        or any(_assigns_secret(match[1], match[2]) for match in _ASSIGNMENT.finditer(text))
        or any(map(_states_secret, _PROSE.finditer(text)))
    )


def _assigns_secret(name: str, value: str) -> bool:
    words = _WORD_BREAK.sub("_", f"_{name}").lower()
    return bool(_SECRET_NAME.search(_ORDINARY_KEY.sub("_", words))) and not _SWITCH.fullmatch(value)


def _states_secret(phrase: re.Match[str]) -> bool:
    """Tell a phrase such as "login root/tiger" or "password is tiger" from one such as "login node"."""
    word = phrase["word"].strip(".,;:()")
    if _SWITCH.fullmatch(word) or _ORDINARY_WORD.fullmatch(word):
        return False
    return bool(phrase["account"] or (phrase["password"] and phrase["verb"]) or _UNLIKE_A_WORD.search(word))
