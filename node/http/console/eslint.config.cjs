// The lint rules of the console. Stage `lint-code` installs ESLint outside the repository and sets NODE_PATH.

const { configs } = require("@eslint/js");

const MARKUP_SINKS = ["innerHTML", "outerHTML", "insertAdjacentHTML", "setHTMLUnsafe", "srcdoc", "write"];

module.exports = [
  configs.recommended,
  {
    rules: {
      // The type checker reports undefined names, and knows the browser's.
      "no-undef": "off",
      "eqeqeq": "error",
      "max-len": ["error", 120],
      "no-console": "error",
      "no-eval": "error",
      "no-new-func": "error",
      "no-restricted-properties": ["error", ...MARKUP_SINKS.map((property) => ({ property }))],
      "no-var": "error",
      "prefer-const": "error",
    },
  },
];
