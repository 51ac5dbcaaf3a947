//! Sets the rpath so that this package's binaries, tests, examples and doc tests find LibTorch
//! without `LD_LIBRARY_PATH`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=LIBTORCH");
    // `.cargo/config.toml` sets a default. Builds that use `LIBTORCH_USE_PYTORCH` instead must also
    // set the loader path.
    if let Ok(prefix) = std::env::var("LIBTORCH") {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{prefix}/lib");
    }
}
