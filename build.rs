//! Tells the linker to keep the section in which pgrx says what the code declares. `scripts/build/sql-script` makes SQL of it.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_FEATURE_PG_TEST").is_some() {
        println!("cargo::rustc-link-arg-cdylib=-Wl,--no-gc-sections");
    }
}
