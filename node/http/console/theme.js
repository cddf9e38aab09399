// The button that overrides the system's choice of light or dark colors.

const KEY = "glimpse-theme";
const THEMES = ["system", "light", "dark"];

/** @param {HTMLElement} button */
export function setUpTheme(button) {
  let index = Math.max(THEMES.indexOf(localStorage.getItem(KEY) ?? ""), 0);
  const apply = () => {
    document.documentElement.dataset.theme = THEMES[index];
    button.textContent = `Theme: ${THEMES[index]}`;
  };
  button.addEventListener("click", () => {
    index = (index + 1) % THEMES.length;
    localStorage.setItem(KEY, THEMES[index] ?? "");
    apply();
  });
  apply();
}
