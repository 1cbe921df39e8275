// Recognizes inputs that GitHub and the server would accept, but that do not mean what their author intended.

/** The inputs whose absence goes unnoticed, because the job then simply runs. */
const SILENT_INPUTS = ["sequence", "once", "pool-member"];
/** Options of `ticketlock lock` for which the action has no input. */
const CLI_OPTIONS = [
  "every",
  "newest",
  "shared",
  "permits",
  "max-hold",
  "min-hold",
  "no-wait",
];
/** These must not match file names such as `$100-invoice.pdf` or `plan$(final).pdf`, which are legal keys and IDs. */
const TEMPLATES = [
  /^\$\(.+\)$|^`.+`$/,
  /(\$\( *|`)(date|git|cat|hostname)\b.*[)`]/,
  /\$\{[A-Za-z_{].*\}/,
  /\{\{ .+ \}\}/,
];

/** Returns the part of `text` that only a shell or a template engine would expand, if any. */
export function findShellSyntax(text: string): string | undefined {
  const substitution = TEMPLATES.map((it) => it.exec(text)).find(Boolean);
  // A name such as `Outer$Inner` is legal, so `$NAME` only counts if there is such a variable.
  const variable = [...text.matchAll(/\$([A-Za-z]\w*)/g)].find(
    ([, name]) => name in process.env,
  );
  return (substitution ?? variable)?.[0];
}

/** Returns true for a job ID that names a period or a date format, and therefore never changes. */
export function isPeriod(id: string): boolean {
  const isName = /^(hour|day|week|month|hourly|daily|weekly|monthly)$/.test(id);
  // Neither percent-encoding (`%F0`) nor a word (`50%sale`) is a date format.
  return isName || /(?<!\d)%[YGFmdHVs](?![\da-zA-F])/.test(id);
}

/**
 * Returns an unknown input and the fix for it. GitHub only warns about these. It passes them as environment variables,
 * so any other name that starts with INPUT_ may be a variable of the job.
 */
export function findUnknownInput(): { name: string; fix: string } | undefined {
  const names = Object.keys(process.env)
    .filter((variable) => variable.startsWith("INPUT_"))
    .map((variable) => variable.slice("INPUT_".length).toLowerCase());
  for (const name of names) {
    const meant = SILENT_INPUTS.find((known) => isTypo(name, known));
    if (meant) {
      return { name, fix: `rename it to \`${meant}\`` };
    }
    if (CLI_OPTIONS.includes(name)) {
      const fix = `remove it, or run \`ticketlock lock --${name}\` in a step instead of using this action`;
      return { name, fix };
    }
  }
  return undefined;
}

/** Returns true if the names differ, but are equal after removing at most one letter from each. */
function isTypo(name: string, known: string): boolean {
  const variants = (text: string): string[] => [
    text,
    ...[...text].map((_, at) => text.slice(0, at) + text.slice(at + 1)),
  ];
  return (
    name !== known && variants(name).some((it) => variants(known).includes(it))
  );
}
