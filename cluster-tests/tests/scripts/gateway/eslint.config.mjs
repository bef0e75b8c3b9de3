// Run from the repository's root, so that the console's source is covered too:
//   eslint -c cluster-tests/tests/scripts/gateway/eslint.config.mjs cluster-tests/tests/scripts/gateway node/gateway
import js from "@eslint/js";
import globals from "globals";

export default [
  { ignores: ["node/gateway/src/console/assets/xterm/"] },
  js.configs.recommended,
  { files: ["**/*.mjs", "**/*.cjs"], languageOptions: { globals: globals.node } },
  { files: ["node/gateway/**/*.js"], languageOptions: { globals: globals.browser } },
];
