// Gives the store the host's `tokens`. Only in the bundle of a module that uses it, because earlier hosts lack this import.

import { newSecret } from "telegraft:machine/tokens@0.2.0";

import { Store } from "../store.js";

Store.prototype.hostSecretToken = () => newSecret();
