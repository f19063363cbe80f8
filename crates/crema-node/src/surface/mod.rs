//! Tests that pin flags, settings and routes. `tests/golden/surface/README.md` describes the whole guard.

mod fields;
mod flags;
mod pin;
mod routes;
mod settings;
