// Gives the store the host's `cancellation`. Only in the bundle of a module that uses it, because earlier hosts lack this import.

import { cancelCall } from "telegraft:machine/cancellation@0.2.0";

import { Store } from "../store.js";
import { checkOutput } from "./outputs.js";
import { text } from "./statements.js";

Store.prototype.hostCancelCall = (name) => {
  cancelCall(text(name));
  checkOutput(name);
};
