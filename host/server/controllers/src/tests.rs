//! Tests of the runtime, in paused time.
