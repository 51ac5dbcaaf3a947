//! Installs ONNX Runtime's shared library from its wheel. Exports and predictions load it.

use std::path::{Path, PathBuf};

use crate::Result;
use crate::wheels::{self, Keep, Package, Wheel};

const ONNXRUNTIME: Package = Package {
    name: "onnxruntime",
    wheels: &[Wheel {
        requirement: "onnxruntime==1.32.0",
        sha256: wheels::by_architecture(
            "99e1074c4b2197accd5073052a465361be17b89c093b8ffb6e6bd8f986c52df8",
            "e36c187006e7a7c8b8d6d57f1a209dd63f52430dca6c282b177718ad6b841054",
        ),
    }],
    keep: &[
        Keep { from: "onnxruntime/capi/libonnxruntime.so.1.32.0", to: "libonnxruntime.so" },
        Keep { from: "onnxruntime/LICENSE", to: "LICENSE" },
        Keep { from: "onnxruntime/ThirdPartyNotices.txt", to: "ThirdPartyNotices.txt" },
    ],
    announcement: "Downloading ONNX Runtime 1.32.0 (28 MB) from the Python package index into \
                   .cache/onnxruntime.",
    finish: |_| Ok(()),
};

/// Installs ONNX Runtime if necessary, and returns the path of its library.
pub(crate) fn ensure(root: &Path) -> Result<PathBuf> {
    match std::env::var_os("ORT_DYLIB_PATH").filter(|path| !path.is_empty()) {
        Some(path) => Ok(path.into()),
        None if wheels::SUPPORTED => Ok(ONNXRUNTIME.ensure(root)?.join("libonnxruntime.so")),
        None => Err("ONNX Runtime can only be downloaded for Linux; get version 1.22 or \
                     later and set ORT_DYLIB_PATH to its library"
            .into()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn onnxruntime_is_pinned_by_version_and_checksum() {
        crate::wheels::tests::assert_pinned(&super::ONNXRUNTIME);
    }
}
