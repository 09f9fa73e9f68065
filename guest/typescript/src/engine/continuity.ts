// Gives the store the host's `continuity`. Only in the bundle of a module that uses it, because earlier hosts lack this import.

import { generation, servingSinceUs } from "telegraft:machine/continuity@0.2.0";

import { Store } from "../store.js";

const host = { servingSinceUs, generation };

Store.prototype.hostContinuity = () => host;
