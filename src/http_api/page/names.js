// Escapes names for display and for shell commands. src/text/names.rs defines which characters are misleading.

// The server replaces these two placeholders with the patterns from that module.
const SUSPICIOUS = /SUSPICIOUS_PATTERN/gu;
const LOOKALIKE = /LOOKALIKE_PATTERN/u;

const escaped = (letter) => `\\u{${letter.codePointAt(0).toString(16)}}`;
const charactersOf = (text) => [...text.matchAll(/./gsu)];
const indexesOf = (text, pattern) =>
  [...text.matchAll(pattern)].map(({ index }) => index);

/** Finds the characters that NFC would replace, move, or combine with an earlier one. */
function unnormalizedIndexes(name) {
  if (name === name.normalize()) return [];
  const indexes = [];
  let normalized = "";
  for (const { 0: letter, index } of charactersOf(name)) {
    const longer = normalized + letter;
    normalized = longer.normalize();
    if (normalized !== longer) indexes.push(index);
  }
  return indexes;
}

/** In each word that mixes ASCII letters with their look-alikes, finds the letters of the rarer kind. */
function foreignIndexes(name) {
  return [...name.matchAll(/\p{Alphabetic}+/gu)].flatMap((match) => {
    const letters = charactersOf(match[0]);
    const ascii = letters.filter(([letter]) => /[A-Za-z]/.test(letter));
    const lookalikes = letters.filter(([letter]) => LOOKALIKE.test(letter));
    const rarer = ascii.length < lookalikes.length ? ascii : lookalikes;
    return rarer.map(({ index }) => match.index + index);
  });
}

/** Returns a key as it is, or in quotes and with escapes if it could be taken for another one, as `ticketlock ls` does. */
export function shownKey(key) {
  const misleading = new Set([
    ...indexesOf(key, SUSPICIOUS),
    ...unnormalizedIndexes(key),
    ...foreignIndexes(key),
    // Unlike a terminal, a browser collapses repeated spaces.
    ...indexesOf(key, / (?= )/g),
  ]);
  if (!misleading.size && !/^[ "]| $/.test(key)) return key;
  const inner = key.replace(/./gsu, (letter, index) =>
    misleading.has(index) ? escaped(letter) : letter.replace(/["\\]/, "\\$&"),
  );
  return `"${inner}"`;
}

/** Escapes the characters with which a client could hide or reorder the text around its own. */
export const visible = (text) =>
  text.replace(/[\p{Cc}\p{Bidi_Control}]/gu, escaped);

/**
 * Quotes an argument for POSIX shells and fish. Characters that are invisible, or that copying could change, such as a
 * no-break space, become octal escapes.
 */
export function quoted(text) {
  if (/^[\w@%+:,./-]+$/.test(text)) return text;
  const [, option, value] = /^(--\w+=)(.*)$/s.exec(text) ?? [];
  if (option) return option + quoted(value);
  const special = new Set([
    ...indexesOf(text, /['\\]/g),
    ...indexesOf(text, SUSPICIOUS),
    ...unnormalizedIndexes(text),
  ]);
  // Close the quotes before each special character, and reopen them after it.
  const inner = text.replace(/./gsu, (letter, index) =>
    special.has(index) ? `'${shellEscape(letter)}'` : letter,
  );
  return `'${inner}'`;
}

/** Escapes a character for use outside shell quotes. */
function shellEscape(letter) {
  if (letter === "'" || letter === "\\") return `\\${letter}`;
  const bytes = [...new TextEncoder().encode(letter)];
  const octal = bytes.map((byte) => "\\" + byte.toString(8).padStart(3, "0"));
  return `"$(printf '${octal.join("")}')"`;
}
