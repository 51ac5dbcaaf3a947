//! How a table stores its rows, which keys get one, and when rows are removed
//! (docs/guides/big-models.md).

use std::fmt;

use crate::model::optimizer::{OptimizerSpec, Rule};
use crate::model::row_format::{RowFormat, from_bf16, to_bf16};
use crate::model::spec::{InvalidSpec, check_range};

/// The bytes of a row besides its floats: its key, its LSN and its index entry.
pub const ROW_OVERHEAD_BYTES: u64 = 24;
/// Upper bound on the bytes per row that a table uses to remember which rows it removed.
const REMOVAL_BYTES: u64 = 8;
/// A byte budget reserves `1 / SLACK_DIVISOR` for memory that is allocated but holds no row yet.
const SLACK_DIVISOR: u64 = 16;
/// The default of [`Storage::admission_bytes`] for a table without a smaller budget.
const ADMISSION_BYTES: u64 = 256 << 20;
/// By default, the admission counters take at most `1 / ADMISSION_DIVISOR` of a budget.
const ADMISSION_DIVISOR: u64 = 8;
/// Maximum number of runs after which rows can expire. A table remembers the end of each.
const RUNS_MAX: u64 = 1000;

const BYTE_UNITS: [(&str, u64); 10] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("KB", 1000),
    ("B", 1),
    ("", 1),
];
const TIME_UNITS: [(&str, u64); 4] = [("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)];

/// The storage settings of a table. Unlike its shape, they can change at any time.
///
/// By default, every key gets a row of 32-bit floats at its first push and keeps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Storage {
    /// The float type of the weights and the optimizer state in the servers' memory. Updates are
    /// computed in `f32` and rounded stochastically. Default: [`RowFormat::F32`].
    pub precision: RowFormat,
    /// The number of the push at which a key gets a row, 1 to 255. Earlier gradients are dropped.
    /// Default: 1.
    pub admit_after: u8,
    /// The memory for counting the keys that have no row yet, in bytes per replica of the table.
    /// When it is full, the oldest counts are forgotten. Default: 256 MiB, or an eighth of the
    /// budget if that is less.
    pub admission_bytes: Option<u64>,
    /// Removes the rows that have not been updated for this long.
    pub expire_after: Option<Age>,
    /// The budget in rows. Each shard gets an equal share, and at least one row.
    pub max_rows: Option<u64>,
    /// The budget in bytes per replica of the table, including its index and admission counters.
    pub max_bytes: Option<u64>,
    /// Which rows make room under a budget or at a server's memory limit. Default:
    /// [`Eviction::Lru`] with a budget. Without one, new keys are rejected at the memory limit.
    pub eviction: Option<Eviction>,
}

/// The time since a row's last update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    /// Wall-clock time. Rows expire only while their table is being updated.
    Seconds(u64),
    /// Training runs that finished their data without updating the row.
    Runs(u64),
}

/// Selects the rows to evict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// The least recently updated rows.
    Lru,
    /// The least frequently updated rows. The count costs 4 bytes per row, and loses weight while
    /// the row is idle.
    Lfu,
}

impl Default for Storage {
    fn default() -> Self {
        Storage {
            precision: RowFormat::F32,
            admit_after: 1,
            admission_bytes: None,
            expire_after: None,
            max_rows: None,
            max_bytes: None,
            eviction: None,
        }
    }
}

impl Storage {
    /// Changes settings that are given as names and text, such as `("max_bytes", "2GiB")`. The
    /// value `none` restores a default.
    ///
    /// # Errors
    /// Fails if there is no such setting, or if the result is invalid.
    pub fn with(
        mut self,
        settings: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
    ) -> Result<Self, InvalidSpec> {
        settings.into_iter().try_for_each(|(name, text)| self.set(name.as_ref(), text.as_ref()))?;
        self.validate().map(|()| self)
    }

    fn set(&mut self, name: &str, text: &str) -> Result<(), InvalidSpec> {
        fn parse<T>(
            (field, text): (&'static str, &str),
            expected: &str,
            parser: impl Fn(&str) -> Option<T>,
        ) -> Result<Option<T>, InvalidSpec> {
            let invalid = || InvalidSpec::new(field, format!("{text:?} is not {expected}"));
            (text != "none").then(|| parser(text).ok_or_else(invalid)).transpose()
        }
        let size = |field| parse((field, text), "a whole size such as 1536MiB or 2GB", parse_size);
        match name {
            "precision" => {
                let formats = [RowFormat::F32, RowFormat::Bf16];
                let named = |text: &str| formats.into_iter().find(|format| format.name() == text);
                self.precision =
                    parse(("precision", text), "f32 or bf16", named)?.unwrap_or_default();
            }
            "admit_after" => {
                let count = |text: &str| text.parse().ok().filter(|&count| count > 0);
                self.admit_after =
                    parse(("admit_after", text), "a number from 1 to 255", count)?.unwrap_or(1);
            }
            "admission_bytes" => self.admission_bytes = size("admission_bytes")?,
            "expire_after" => {
                let age = |text: &str| {
                    let runs = quantity(text, &[("runs", 1), ("run", 1)]).map(Age::Runs);
                    runs.or_else(|| quantity(text, &TIME_UNITS).map(Age::Seconds))
                };
                let expected = "an age such as 30d, 12h, 10m, 90s or 7runs";
                self.expire_after = parse(("expire_after", text), expected, age)?;
            }
            "max_rows" => {
                let count = |text: &str| quantity(text, &[("", 1)]);
                self.max_rows = parse(("max_rows", text), "a number above 0", count)?;
            }
            "max_bytes" => self.max_bytes = size("max_bytes")?,
            "eviction" => {
                let named = |text: &str| {
                    [Eviction::Lru, Eviction::Lfu].into_iter().find(|policy| policy.name() == text)
                };
                self.eviction = parse(("eviction", text), "lru or lfu", named)?;
            }
            _ => {
                let names = self.settings().map(|(name, _)| name).join(", ");
                return Err(InvalidSpec::new("storage", format!("{name:?} is not one of {names}")));
            }
        }
        Ok(())
    }

    /// Returns the name and value of every setting, in the form that [`Storage::with`] takes.
    #[must_use]
    pub fn settings(&self) -> [(&'static str, String); 7] {
        let optional = |text: Option<String>| text.unwrap_or_else(|| "none".into());
        let size = |bytes: Option<u64>| optional(bytes.map(|bytes| with_unit(bytes, &BYTE_UNITS)));
        [
            ("precision", self.precision.name().into()),
            ("admit_after", self.admit_after.to_string()),
            ("admission_bytes", size(self.admission_bytes)),
            ("expire_after", optional(self.expire_after.map(|age| age.to_string()))),
            ("max_rows", optional(self.max_rows.map(|rows| rows.to_string()))),
            ("max_bytes", size(self.max_bytes)),
            ("eviction", optional(self.eviction.map(|policy| policy.name().into()))),
        ]
    }

    /// Checks that all settings are within bounds and fit together.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        let positive = |field, value: Option<u64>| {
            value.map_or(Ok(()), |value| check_range(field, value, 1, i64::MAX as u64))
        };
        check_range("admit_after", self.admit_after.into(), 1, u8::MAX.into())?;
        positive("admission_bytes", self.admission_bytes)?;
        positive("max_rows", self.max_rows)?;
        positive("max_bytes", self.max_bytes)?;
        match self.expire_after {
            Some(Age::Runs(runs)) => check_range("expire_after (runs)", runs, 1, RUNS_MAX)?,
            age => positive("expire_after", age.map(Age::count))?,
        }
        if self.admission_bytes.zip(self.max_bytes).is_some_and(|(part, all)| part >= all) {
            let problem = "must be less than max_bytes, which includes it";
            return Err(InvalidSpec::new("admission_bytes", problem));
        }
        Ok(())
    }

    /// Applies the settings in which the declaration `new` differs from `old`, and keeps the
    /// others. If they do not fit together, returns `new`.
    #[must_use]
    pub fn merged(self, old: &Self, new: &Self) -> Self {
        let pairs = old.settings().into_iter().zip(new.settings());
        self.with(pairs.filter(|(old, new)| old != new).map(|(_, new)| new)).unwrap_or(*new)
    }

    /// Describes each setting that differs in `later`, such as `max_rows none -> 1000`.
    #[must_use]
    pub fn changes(&self, later: &Self) -> Vec<String> {
        let pairs = self.settings().into_iter().zip(later.settings());
        let changed = pairs.filter(|(old, new)| old != new);
        changed.map(|((name, old), (_, new))| format!("{name} {old} -> {new}")).collect()
    }

    /// Returns the eviction policy, or `None` if the table never evicts.
    #[must_use]
    pub fn policy(&self) -> Option<Eviction> {
        self.eviction.or_else(|| self.max_rows.or(self.max_bytes).map(|_| Eviction::Lru))
    }

    /// Returns true if each row stores the number of its updates.
    #[must_use]
    pub fn counts_updates(&self) -> bool {
        self.eviction == Some(Eviction::Lfu)
    }

    /// Returns the layout of a row with `dim` weights.
    #[must_use]
    pub fn layout(&self, dim: usize, optimizer: &OptimizerSpec) -> RowLayout {
        let floats = dim + optimizer.state_width(dim);
        let halves = match (self.precision, optimizer.rule) {
            (RowFormat::F32, _) | (_, Rule::Count(_) | Rule::Latest(_)) => 0,
            // One exact accumulator per row costs little.
            (RowFormat::Bf16, Rule::RowwiseAdagrad(_)) => dim,
            (RowFormat::Bf16, _) => floats,
        };
        RowLayout { floats, halves, counted: self.counts_updates() }
    }

    /// Returns the limit on the admission counters of the whole table, in bytes.
    #[must_use]
    pub fn counter_bytes(&self, layout: RowLayout) -> u64 {
        let of_rows = self.max_rows.map(|rows| rows.saturating_mul(layout.row_bytes()));
        let budgets = [of_rows, self.max_bytes].into_iter().flatten();
        let default =
            budgets.map(|bytes| bytes / ADMISSION_DIVISOR).fold(ADMISSION_BYTES, u64::min);
        if self.admit_after > 1 { self.admission_bytes.unwrap_or(default) } else { 0 }
    }

    /// Returns the number of rows that each of `shards` shards may hold, or `None` without a
    /// budget.
    #[must_use]
    pub fn shard_rows_max(&self, layout: RowLayout, shards: u32) -> Option<u64> {
        let in_bytes = self.max_bytes.map(|bytes| {
            let for_rows = bytes.saturating_sub(self.counter_bytes(layout));
            (for_rows - for_rows / SLACK_DIVISOR) / (layout.row_bytes() + REMOVAL_BYTES)
        });
        let rows = [self.max_rows, in_bytes].into_iter().flatten().min()?;
        Some((rows / u64::from(shards)).max(1))
    }
}

/// Lists the settings that differ from the default, or prints `default`.
impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = Storage::default().settings().into_iter().zip(self.settings());
        let changed = pairs.filter(|(default, set)| default != set);
        let text = crate::id::list(changed.map(|(_, (name, value))| format!("{name} {value}")));
        f.write_str(if text.is_empty() { "default" } else { &text })
    }
}

impl Age {
    /// Returns the number of seconds or runs.
    #[must_use]
    pub fn count(self) -> u64 {
        let (Age::Seconds(count) | Age::Runs(count)) = self;
        count
    }

    /// Returns true if both ages are in seconds, or both in runs.
    #[must_use]
    pub fn has_unit_of(self, other: Age) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }
}

impl fmt::Display for Age {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Age::Seconds(seconds) => f.write_str(&with_unit(seconds, &TIME_UNITS)),
            Age::Runs(1) => f.write_str("1run"),
            Age::Runs(runs) => write!(f, "{runs}runs"),
        }
    }
}

impl Eviction {
    /// Returns the name used in commands and schemas.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Eviction::Lru => "lru",
            Eviction::Lfu => "lfu",
        }
    }
}

/// Parses a whole number above 0 that is followed by one of `units`.
fn quantity(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let unit =
        text.trim_start_matches(|character: char| character.is_ascii_digit() || character == '_');
    let number: u64 = text[..text.len() - unit.len()].replace('_', "").parse().ok()?;
    let (_, factor) = units.iter().find(|(name, _)| *name == unit.trim_start())?;
    number.checked_mul(*factor).filter(|&value| value > 0)
}

/// Parses a size above 0, such as `1536MiB`, `2GB` or a number of bytes.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    quantity(text, &BYTE_UNITS)
}

/// Formats `value` in the first of `units` that divides it.
fn with_unit(value: u64, units: &[(&str, u64)]) -> String {
    let unit = units.iter().find(|(_, factor)| value.is_multiple_of(*factor));
    unit.map_or_else(String::new, |(name, factor)| format!("{}{name}", value / factor))
}

/// The arrangement of a row in a server's memory.
///
/// A row's *values* are its weights, its optimizer state and, if it is counted, the number of its
/// updates, all as `f32`. They are stored in 32-bit *words*, of which the first ones may each hold
/// two bfloat16 values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowLayout {
    /// The number of weights and floats of optimizer state.
    pub floats: usize,
    /// The number of leading floats that are stored as bfloat16.
    halves: usize,
    /// Whether the floats are followed by the number of updates.
    pub counted: bool,
}

impl RowLayout {
    /// Returns the number of values.
    #[must_use]
    pub fn values(self) -> usize {
        self.floats + usize::from(self.counted)
    }

    /// Returns the number of words.
    #[must_use]
    pub fn words(self) -> usize {
        self.values() - self.halves / 2
    }

    /// Returns the memory of a row including its key, LSN and index entry, in bytes.
    #[must_use]
    pub fn row_bytes(self) -> u64 {
        ROW_OVERHEAD_BYTES + (self.words() * size_of::<f32>()) as u64
    }

    /// Returns true if the words are exactly the floats.
    #[must_use]
    #[inline]
    pub fn is_plain(self) -> bool {
        self.halves == 0 && !self.counted
    }

    /// Returns true if the weights are stored as bfloat16.
    #[must_use]
    #[inline]
    pub fn is_packed(self) -> bool {
        self.halves > 0
    }

    /// Converts words to values, exactly. `values` may cover only the weights.
    #[inline]
    pub fn decode(self, words: &[f32], values: &mut [f32]) {
        let (packed, whole) = words.split_at(self.halves.div_ceil(2));
        let (halves, rest) = values.split_at_mut(self.halves.min(values.len()));
        let (pairs, odd) = halves.as_chunks_mut::<2>();
        for (pair, word) in pairs.iter_mut().zip(packed) {
            *pair = [word.to_bits() as u16, (word.to_bits() >> 16) as u16].map(from_bf16);
        }
        if let [last] = odd {
            *last = from_bf16(packed[pairs.len()].to_bits() as u16);
        }
        rest.copy_from_slice(&whole[..rest.len()]);
    }

    /// Converts finite values to words, rounding to nearest.
    pub fn encode(self, values: &[f32], words: &mut [f32]) {
        self.pack(values, words, |_, pair| pair.map(to_bf16));
    }

    /// Converts finite values to words, rounding each up or down with probabilities that make the
    /// expected result exact (Gupta et al., "Deep Learning with Limited Numerical Precision",
    /// 2015). Updates that are smaller than the precision therefore still add up. The result
    /// depends only on the arguments, so it is the same on every replica.
    #[inline]
    pub fn encode_stochastically(self, values: &[f32], words: &mut [f32], seed: u32) {
        self.pack(values, words, |at, [low, high]| {
            // The finalizer of MurmurHash3, which vectorizes.
            let mut noise = seed.wrapping_add((at as u32).wrapping_mul(0x9E37_79B9));
            noise = (noise ^ noise >> 16).wrapping_mul(0x85EB_CA6B);
            noise = (noise ^ noise >> 13).wrapping_mul(0xC2B2_AE35);
            noise ^= noise >> 16;
            [round_with(low, noise & 0xFFFF), round_with(high, noise >> 16)]
        });
    }

    #[inline(always)]
    fn pack(self, values: &[f32], words: &mut [f32], round: impl Fn(usize, [f32; 2]) -> [u16; 2]) {
        let (packed, whole) = words.split_at_mut(self.halves.div_ceil(2));
        let (halves, rest) = values.split_at(self.halves);
        let word = |at, pair| {
            let [low, high] = round(at, pair);
            f32::from_bits(u32::from(low) | u32::from(high) << 16)
        };
        let (pairs, odd) = halves.as_chunks::<2>();
        for (at, (out, &pair)) in packed.iter_mut().zip(pairs).enumerate() {
            *out = word(at, pair);
        }
        if let [last] = *odd {
            packed[pairs.len()] = word(pairs.len(), [last, 0.0]);
        }
        whole.copy_from_slice(rest);
    }
}

/// Adds 16 bits of noise below the precision of a bfloat16, and truncates. A value that would
/// become infinite is only truncated.
#[inline(always)]
fn round_with(value: f32, noise: u32) -> u16 {
    const EXPONENT: u32 = 0x7F80_0000;
    let noisy = value.to_bits().wrapping_add(noise);
    ((if noisy & EXPONENT == EXPONENT { value.to_bits() } else { noisy }) >> 16) as u16
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::hash::mix64;
    use crate::model::optimizer::OptimizerKind;

    fn storage(settings: &[(&str, &str)]) -> Storage {
        Storage::default().with(settings.iter().copied()).unwrap()
    }

    fn layout(settings: &[(&str, &str)], dim: usize, kind: OptimizerKind) -> RowLayout {
        storage(settings).layout(dim, &OptimizerSpec::new(kind.rule(0.1)))
    }

    const BF16: (&str, &str) = ("precision", "bf16");

    #[test]
    fn settings_round_trip_through_text() {
        let given = [
            BF16,
            ("admit_after", "3"),
            ("admission_bytes", "1000"),
            ("expire_after", "48 h"),
            ("max_rows", "1_000"),
            ("max_bytes", "2048 MiB"),
            ("eviction", "lfu"),
        ];
        let all = storage(&given);
        assert_eq!(
            all.to_string(),
            "precision bf16, admit_after 3, admission_bytes 1KB, expire_after 2d, \
             max_rows 1000, max_bytes 2GiB, eviction lfu"
        );
        assert_eq!(Storage::default().merged(&Storage::default(), &all), all);
        assert_eq!(all.merged(&all, &Storage::default()).to_string(), "default");
        assert_eq!(storage(&[("expire_after", "7 runs")]).expire_after, Some(Age::Runs(7)));
    }

    #[test]
    fn invalid_setting_is_rejected_with_its_name() {
        let invalid = [
            ("precision", "fp16"),
            ("admit_after", "0"),
            ("admit_after", "256"),
            ("expire_after", "30"),
            ("expire_after", "0d"),
            ("max_rows", "-1"),
            ("max_rows", "1e6"),
            ("max_bytes", "1.5GiB"),
            ("max_bytes", "99999999999TiB"),
            ("eviction", "fifo"),
        ];
        for (name, value) in invalid {
            assert_eq!(Storage::default().set(name, value).unwrap_err().field, name, "{value}");
        }
        let counters = Storage::default().with([("admission_bytes", "1GB"), ("max_bytes", "1GB")]);
        assert_eq!(counters.unwrap_err().field, "admission_bytes");
    }

    #[test]
    fn rows_and_counters_stay_within_a_byte_budget() {
        let settings = [BF16, ("admit_after", "2"), ("max_bytes", "8MB")];
        let storage = storage(&settings);
        let layout = layout(&settings, 32, OptimizerKind::Adagrad);
        assert_eq!((layout.row_bytes(), storage.counter_bytes(layout)), (24 + 128, 1_000_000));
        assert_eq!(storage.shard_rows_max(layout, 10), Some(7_000_000 / 16 * 15 / 160 / 10));
        assert_eq!(Storage::default().shard_rows_max(layout, 10), None);
    }

    #[test]
    fn updates_below_the_precision_add_up() {
        let layout = layout(&[BF16], 63, OptimizerKind::Sgd);
        let mut values = [1.0; 63];
        let mut words = [0.0; 32];
        for step in 0..4000 {
            values.iter_mut().for_each(|value| *value += 0.0005);
            layout.encode_stochastically(&values, &mut words, mix64(step) as u32);
            layout.decode(&words, &mut values);
        }
        let mean = values.iter().sum::<f32>() / 63.0;
        assert!((mean - 3.0).abs() < 0.06, "{mean}");
    }

    proptest! {
        #[test]
        fn rounding_picks_a_finite_neighbor_and_is_idempotent(
            values in prop::collection::vec(prop::num::f32::NORMAL | prop::num::f32::ZERO, 3..12),
            seed: u32,
        ) {
            let dim = values.len() - 2;
            let layout = layout(&[BF16, ("eviction", "lfu")], dim, OptimizerKind::RowwiseAdagrad);
            let mut words = vec![f32::NAN; layout.words()];
            let mut rounded = values.clone();
            layout.encode_stochastically(&values, &mut words, seed);
            layout.decode(&words, &mut rounded);
            prop_assert_eq!(&rounded[dim..], &values[dim..]);
            for (rounded, value) in rounded.iter().zip(&values) {
                prop_assert!(rounded.is_finite());
                prop_assert!((rounded.to_bits() >> 16) - (value.to_bits() >> 16) <= 1);
            }
            let mut again = vec![0.0; layout.words()];
            layout.encode(&rounded, &mut again);
            prop_assert!(again.iter().map(|word| word.to_bits()).eq(words.iter().map(|word| word.to_bits())));
        }
    }
}
