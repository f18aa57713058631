//! Empty: only the manifest matters, but cargo wants a target.
