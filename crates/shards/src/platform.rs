//! What weft asks the operating system about itself.

mod process;

pub use process::ProcessUsage;
