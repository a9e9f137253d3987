// Lets the user override the system's color scheme.

const THEMES = ["system", "light", "dark"];
const STORED = "quorate-theme";

/** @param {HTMLElement} button Cycles through the themes. */
export function setUpTheme(button) {
  let index = Math.max(0, THEMES.indexOf(localStorage.getItem(STORED) ?? ""));
  const apply = () => {
    document.documentElement.dataset.theme = THEMES[index];
    button.textContent = `Theme: ${THEMES[index]}`;
  };
  button.onclick = () => {
    index = (index + 1) % THEMES.length;
    localStorage.setItem(STORED, THEMES[index]);
    apply();
  };
  apply();
}
