//! Replaces the crate `protobuf-build` in the build script of raft-proto.
//!
//! That crate runs `protoc` 3, and brings none for Apple Silicon. This one calls a parser in Rust. It has only the
//! methods that raft-proto uses.

use protobuf_codegen_pure::Codegen;
use std::path::{Path, PathBuf};

/// The only file of raft-proto, and its module.
const MODULE: &str = "eraftpb";

/// Collects the arguments of the generator.
#[derive(Debug, Default)]
pub struct Builder(Codegen);

impl Builder {
    /// Without files.
    pub fn new() -> Self {
        Self::default()
    }

    /// Names the directory with raft-proto's file.
    pub fn search_dir_for_protos(&mut self, dir: &str) -> &mut Self {
        self.0.input(Path::new(dir).join(MODULE).with_extension("proto"));
        self
    }

    /// Names the directories for imports.
    pub fn includes(&mut self, dirs: &[String]) -> &mut Self {
        self.0.includes(dirs);
        self
    }

    /// The parser contains these files already.
    pub fn include_google_protos(&mut self) -> &mut Self {
        self
    }

    /// Writes `protos/mod.rs` and the module into `OUT_DIR`.
    ///
    /// # Panics
    /// If that fails, which ends the build.
    pub fn generate(&mut self) {
        let dir = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it for build scripts")).join("protos");
        std::fs::create_dir_all(&dir)
            .and_then(|()| self.0.out_dir(&dir).run())
            .and_then(|()| std::fs::write(dir.join("mod.rs"), format!("pub mod {MODULE};\n")))
            .expect("the types of raft-proto can be generated");
    }
}
