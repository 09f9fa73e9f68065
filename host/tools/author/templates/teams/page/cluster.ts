// The page's connection. It has a file of its own, so that it stays open while edited components are replaced.

import { connectLogin, connectPage } from "./generated/client/index.js";

function showFailure(error: Error): never {
  document.body.textContent = `The application could not start. Reload the page to try again. (${error.message})`;
  throw error;
}

export const { client } = await connectPage().catch(showFailure);
export const login = await connectLogin(client).catch(showFailure);
export const roster = client.machine("roster");
