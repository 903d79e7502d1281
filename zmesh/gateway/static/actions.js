// How the dashboard runs what a user asks for: once, however quickly or slowly the gateway responds.

import { $, set, write } from "./elements.js";

/** Run `work`, unless another action of these buttons is still running. Every request that changes something uses it. */
export async function runOnce(buttons, work) {
  const group = [...buttons];
  // A button with the attribute `disabled` would lose the focus.
  if (group.some((button) => button.ariaDisabled === "true")) return;
  for (const button of group) set(button, { "aria-disabled": true });
  try {
    await work();
  } finally {
    for (const button of group) button.removeAttribute("aria-disabled");
  }
}

/** Load the current view again, without waiting for its next poll. */
export const refreshView = () => window.dispatchEvent(new Event("refreshview"));

function ignore(event) {
  event.preventDefault();
  event.stopPropagation();
}

// A quick action ends before the second click of a double-click, or before a held key repeats.
document.addEventListener(
  "click",
  (event) => {
    if (event.detail > 1 && event.target.closest("button")) ignore(event);
  },
  { capture: true },
);
document.addEventListener(
  "keydown",
  (event) => {
    const isLineBreak = event.target.matches("textarea") && !event.ctrlKey && !event.metaKey;
    if (event.repeat && event.key === "Enter" && !isLineBreak) ignore(event);
  },
  { capture: true },
);

const dialog = $("confirmation");

/** Ask a question. Resolves to true for "Yes", and to false for "No", Escape, or a change of the address. */
export async function isConfirmed(question) {
  write($("confirmation-question"), question);
  dialog.returnValue = "";
  dialog.showModal();
  await new Promise((resolve) => dialog.addEventListener("close", resolve, { once: true }));
  return Boolean(dialog.returnValue);
}

for (const button of dialog.querySelectorAll("button"))
  button.addEventListener("click", () => dialog.close(button.value));
window.addEventListener("hashchange", () => dialog.close());
