// Where the browser keeps the token, and how a session ends.
//
// A session ends by reloading the page, so no view can forget to remove its data, its forms or its open requests.

const TOKEN = "zmesh token";
const NOTICE = "zmesh notice";
// A random value that changes whenever a tab signs out. Each tab keeps the value that it has signed in with, so a tab
// that was frozen, discarded or closed at that moment notices it later.
const LAST_SIGN_OUT = "zmesh last sign-out";

const lastSignOut = (storage) => storage.getItem(LAST_SIGN_OUT) ?? "";

/** Whether another tab has signed out since this tab signed in. */
export const hasSignedOutElsewhere = () =>
  sessionStorage.getItem(TOKEN) !== null && lastSignOut(sessionStorage) !== lastSignOut(localStorage);

const rememberedToken = () => localStorage.getItem(TOKEN);
export const storedToken = () => sessionStorage.getItem(TOKEN) ?? rememberedToken();

/** Keep a token for this tab. A remembered one also signs in new tabs. */
export function storeToken(token, isRemembered = false) {
  sessionStorage.setItem(TOKEN, token);
  sessionStorage.setItem(LAST_SIGN_OUT, lastSignOut(localStorage));
  if (isRemembered) localStorage.setItem(TOKEN, token);
}

export const forgetOwnToken = () => sessionStorage.removeItem(TOKEN);

/** Remove a token that the gateway has rejected. The page shows `notice` after it has reloaded. */
export function forgetInvalidToken(notice) {
  if (sessionStorage.getItem(TOKEN) === rememberedToken()) localStorage.removeItem(TOKEN);
  forgetOwnToken();
  sessionStorage.setItem(NOTICE, notice);
}

/** Remove the tokens of all tabs. */
export function forgetAllTokens() {
  forgetOwnToken();
  localStorage.removeItem(TOKEN);
  localStorage.setItem(LAST_SIGN_OUT, crypto.getRandomValues(new Uint32Array(2)).join());
}

export function takeNotice() {
  const notice = sessionStorage.getItem(NOTICE) ?? "";
  sessionStorage.removeItem(NOTICE);
  return notice;
}
