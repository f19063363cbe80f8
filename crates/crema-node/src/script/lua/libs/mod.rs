//! The libraries that Redis adds to Lua, and safe versions of standard functions that could hang or crash a thread.
//!
//! No Rust function here calls back into a script. Calls therefore never nest, and the limits of one call bound the
//! stack and the memory of the whole thread. Functions that take a callback are written in Lua.

mod bit;
mod call;
mod cjson;
mod cjson_settings;
mod cmsgpack;
mod guards;
mod pattern;
mod strings;
mod structs;
#[cfg(test)]
mod testing;

use std::rc::Rc;

use mlua::{Lua, Result};

/// Charges about that many Lua instructions. An error means that the script must end.
pub(super) type Meter = Rc<dyn Fn(u64) -> Result<()>>;

/// Undoes the settings of the last script. In Redis they stay, but here the next script may run on another node.
pub(super) fn reset(lua: &Lua, result_bytes: usize) {
    lua.set_app_data(call::ResultLimit(result_bytes));
    lua.remove_app_data::<cjson_settings::Settings>();
}

/// Needs the base, table and string libraries, which must still be writable.
pub(super) fn install(lua: &Lua, meter: Meter) -> Result<()> {
    let globals = lua.globals();
    globals.set("bit", bit::library(lua, &meter)?)?;
    globals.set("cjson", cjson::library(lua, &meter)?)?;
    globals.set("cmsgpack", cmsgpack::library(lua, &meter)?)?;
    globals.set("struct", structs::library(lua, &meter)?)?;
    strings::install(lua, &meter)?;
    guards::install(lua, &meter)
}
