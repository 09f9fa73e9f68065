// Gives the store the host's `replies`. Only in the bundle of a module that uses them, because earlier hosts lack this import.

import { answerWith, setStatus, wait } from "telegraft:machine/replies@0.2.0";

import { Store } from "../store.js";

const host = { wait, answerWith, setStatus };

Store.prototype.hostReplies = () => host;
