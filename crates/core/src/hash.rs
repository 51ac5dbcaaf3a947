//! Downpour's stable hash functions. They determine the shard of a key and the initial values of a
//! row, so clients, servers and third-party implementations must match them bit for bit.
//!
//! A complete Python implementation of both functions:
//!
//! ```python
//! def mix64(z, M=2**64 - 1):
//!     z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 & M
//!     z = (z ^ z >> 27) * 0x94D049BB133111EB & M
//!     return z ^ z >> 31
//! def salt(name, h=0xCBF29CE484222325):
//!     for byte in name.encode(): h = (h ^ byte) * 0x100000001B3 % 2**64
//!     return mix64(h)
//! ```

/// The multipliers of [`mix64`].
pub const MIX: [u64; 2] = [0xBF58_476D_1CE4_E5B9, 0x94D0_49BB_1331_11EB];
/// The standard FNV-1a offset basis, used for unsalted hashes.
pub const FNV_OFFSET: u64 = 0xCBF2_9CE4_8422_2325;
/// The FNV-1a prime.
pub const FNV_PRIME: u64 = 0x0000_0100_0000_01B3;

/// The finalizer of SplitMix64 (Steele, Lea, Flood: "Fast splittable pseudorandom number
/// generators", OOPSLA 2014, with the constants of Stafford's mixer 13). A bijection on 64 bits
/// with `mix64(0) == 0`.
#[inline]
#[must_use]
pub const fn mix64(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(MIX[0]);
    z = (z ^ (z >> 27)).wrapping_mul(MIX[1]);
    z ^ (z >> 31)
}

/// Returns the FNV-1a hash of `bytes`, starting from `basis`.
#[inline]
#[must_use]
pub const fn fnv1a(basis: u64, bytes: &[u8]) -> u64 {
    let mut hash = basis;
    let mut index = 0;
    while index < bytes.len() {
        // `u64::from` is not callable in a const fn.
        #[allow(clippy::cast_lossless)]
        let byte = bytes[index] as u64;
        hash = (hash ^ byte).wrapping_mul(FNV_PRIME);
        index += 1;
    }
    hash
}

/// Returns the 64-bit salt of a variable name or table group name: [`fnv1a`] of its UTF-8 bytes,
/// followed by [`mix64`].
#[must_use]
pub const fn salt(name: &str) -> u64 {
    mix64(fnv1a(FNV_OFFSET, name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from the Python code in the module documentation.
    #[test]
    fn golden_values() {
        for (input, output) in MIXED {
            assert_eq!(mix64(input), output, "mix64({input})");
        }
        for (name, output) in SALTS {
            assert_eq!(salt(name), output, "salt({name:?})");
        }
    }

    const MIXED: [(u64, u64); 6] = [
        (0x0000_0000_0000_0000, 0x0000_0000_0000_0000),
        (0x0000_0000_0000_0001, 0x5692_161D_100B_05E5),
        (0x0000_0000_0000_0002, 0xDBD2_3897_3A2B_148A),
        (0x9E37_79B9_7F4A_7C15, 0xE220_A839_7B1D_CDAF),
        (0x8000_0000_0000_0000, 0x25C2_6EA5_79CE_A98A),
        (0xFFFF_FFFF_FFFF_FFFF, 0xB4D0_55FC_F2CB_BD7B),
    ];

    const SALTS: [(&str, u64); 5] = [
        ("", 0xF52A_15E9_A9B5_E89B),
        ("user", 0xFF9A_E3C5_5AE5_BEE1),
        ("item", 0x8D29_6AF5_C645_F6BB),
        ("net.fc1/weight", 0x63D8_A37E_5B34_500E),
        ("größe", 0xBE90_79C1_B7E5_AFE8),
    ];
}
