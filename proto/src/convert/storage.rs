//! Converts the storage settings of tables.

use downpour_core::model::row_format::RowFormat;
use downpour_core::model::storage::{Age, Eviction, Storage};

use crate::{Invalid, v1};

fn row_format(field: &'static str, value: i32) -> Result<RowFormat, Invalid> {
    match v1::RowFormat::try_from(value).map_err(|_| unknown(field, value))? {
        v1::RowFormat::F32 => Ok(RowFormat::F32),
        v1::RowFormat::Bf16 => Ok(RowFormat::Bf16),
    }
}

fn unknown(field: &'static str, value: i32) -> Invalid {
    Invalid::new(field, format!("has unknown value {value}"))
}

impl From<Storage> for v1::Storage {
    fn from(storage: Storage) -> Self {
        let (expire_seconds, expire_runs) = match storage.expire_after {
            None => (0, 0),
            Some(Age::Seconds(seconds)) => (seconds, 0),
            Some(Age::Runs(runs)) => (0, runs),
        };
        let eviction = match storage.eviction {
            None => v1::EvictionPolicy::Unspecified,
            Some(Eviction::Lru) => v1::EvictionPolicy::Lru,
            Some(Eviction::Lfu) => v1::EvictionPolicy::Lfu,
        };
        v1::Storage {
            precision: v1::RowFormat::from(storage.precision).into(),
            admit_after: storage.admit_after.into(),
            admission_bytes: storage.admission_bytes.unwrap_or(0),
            expire_seconds,
            expire_runs,
            max_rows: storage.max_rows.unwrap_or(0),
            max_bytes: storage.max_bytes.unwrap_or(0),
            eviction: eviction.into(),
        }
    }
}

impl TryFrom<v1::Storage> for Storage {
    type Error = Invalid;

    fn try_from(wire: v1::Storage) -> Result<Self, Invalid> {
        let set = |value: u64| (value > 0).then_some(value);
        let eviction = v1::EvictionPolicy::try_from(wire.eviction);
        let storage = Storage {
            precision: row_format("storage.precision", wire.precision)?,
            admit_after: u8::try_from(wire.admit_after.max(1))
                .map_err(|_| Invalid::new("storage.admit_after", "must be at most 255"))?,
            admission_bytes: set(wire.admission_bytes),
            expire_after: match (set(wire.expire_seconds), set(wire.expire_runs)) {
                (Some(_), Some(_)) => {
                    return Err(Invalid::new("storage.expire_runs", "excludes expire_seconds"));
                }
                (seconds, runs) => seconds.map(Age::Seconds).or_else(|| runs.map(Age::Runs)),
            },
            max_rows: set(wire.max_rows),
            max_bytes: set(wire.max_bytes),
            eviction: match eviction.map_err(|_| unknown("storage.eviction", wire.eviction))? {
                v1::EvictionPolicy::Unspecified => None,
                v1::EvictionPolicy::Lru => Some(Eviction::Lru),
                v1::EvictionPolicy::Lfu => Some(Eviction::Lfu),
            },
        };
        storage.validate()?;
        Ok(storage)
    }
}
