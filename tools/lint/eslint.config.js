import js from "@eslint/js";
import typescript from "typescript-eslint";

// The web page may use these names of the browser. Any other name that a module has not imported is an error.
const browser =
  `AbortSignal Event Node TextEncoder URL URLSearchParams addEventListener clearTimeout crypto dispatchEvent document fetch
  getSelection history location performance scrollTo sessionStorage setTimeout`.split(
    /\s+/,
  );
const page = {
  files: ["**/page/**/*.js"],
  languageOptions: {
    globals: Object.fromEntries(browser.map((name) => [name, "readonly"])),
  },
};

export default [
  js.configs.recommended,
  ...typescript.configs.recommended,
  page,
];
