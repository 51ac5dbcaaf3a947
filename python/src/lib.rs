//! `downpour._native`, the native module of the Python package.
//!
//! It converts between NumPy arrays and the engine's buffers, and knows nothing of PyTorch. The
//! package validates arguments and documents the API; `python/downpour/_native.pyi` lists the
//! signatures. Every call that can block goes through [`wait::wait`].
//!
//! PyTorch supports few operations on `uint64`, so keys cross the boundary as `int64` with
//! the same bits.
//!
//! Results are classes. JSON is only for documents that the package hands to the user whole, such
//! as a schema's settings or the server's response.

#![deny(unsafe_code)]

mod arrays;
mod cluster;
mod data;
mod error;
mod evaluate;
mod events;
mod export;
mod group;
mod hold;
mod job;
mod loader;
mod location;
mod logging;
mod lookup;
mod metric_events;
mod metrics;
mod migration;
mod plain;
mod pool;
mod predict;
mod program;
mod push;
mod rows;
mod signature;
mod spec;
mod stream;
mod wait;
mod wording;

use std::ffi::OsString;
use std::num::NonZeroU32;
use std::process::ExitCode;

use downpour_local::{LocalRank, Rank};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// The module also contains the parameter server, whose memory limit relies on this allocator.
#[global_allocator]
static ALLOCATOR: downpour_ps::Allocator = downpour_ps::Allocator;

/// Runs the program that `args[0]` names and returns its exit status. `launcher` is the command
/// that runs another of these programs.
#[pyfunction]
fn run_program(py: Python<'_>, launcher: Vec<OsString>, args: Vec<OsString>) -> u8 {
    downpour_local::set_launcher(launcher);
    let status = py.detach(|| match args.first().and_then(|name| name.to_str()) {
        Some("downpour-ps") => downpour_ps::cli::main(args),
        Some("downpour-coordinator") => downpour_coordinator::cli::main(args),
        Some("downpour-serve") => downpour_serve::cli::main(args),
        _ => downpour_psctl::cli::main(args),
    });
    (0..=u8::MAX).find(|&code| ExitCode::from(code) == status).unwrap_or(1)
}

/// Returns the index of this process and, if its launcher states it, the number of processes.
#[pyfunction]
fn rank() -> PyResult<(u32, Option<u32>)> {
    let rank = Rank::from_env().map_err(invalid_variable)?;
    Ok((rank.index, rank.count))
}

/// Returns the index of this process among the workers on its machine, and their number.
#[pyfunction]
fn local_rank() -> PyResult<(u32, u32)> {
    let rank = LocalRank::from_env().map_err(invalid_variable)?;
    Ok((rank.index, rank.count))
}

/// Returns the index of this worker's GPU among the `gpus` that it sees, and any warning.
#[pyfunction]
fn own_gpu(gpus: NonZeroU32) -> PyResult<(u32, Option<String>)> {
    let rank = LocalRank::from_env().map_err(invalid_variable)?;
    Ok((rank.gpu(gpus), rank.gpu_warning(gpus)))
}

/// See [`downpour_local::is_gpu_assigned`].
#[pyfunction]
fn is_gpu_assigned() -> bool {
    downpour_local::is_gpu_assigned()
}

fn invalid_variable(error: impl ToString) -> PyErr {
    PyValueError::new_err(error.to_string())
}

#[pymodule]
#[pyo3(name = "_native")]
fn native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    // The programs replace this wording with their own.
    downpour_core::setting::set_wording(wording::argument);
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add("ENCODING", downpour_features::schema::ENCODING)?;
    module.add("FORMAT", downpour_checkpoint::migration::FORMAT)?;
    module.add("PADDING", downpour_engine::batch::PADDING_KEY.cast_signed())?;
    module.add_class::<cluster::Cluster>()?;
    module.add_class::<cluster::LocalCluster>()?;
    module.add_class::<data::ColumnArrays>()?;
    module.add_class::<data::Feature>()?;
    module.add_class::<data::Frame>()?;
    module.add_class::<data::Paths>()?;
    module.add_function(wrap_pyfunction!(stream::stream_paths, module)?)?;
    module.add_class::<data::Reader>()?;
    module.add_class::<data::Schema>()?;
    module.add_class::<events::BestScore>()?;
    module.add_class::<events::LoopEnd>()?;
    module.add_class::<events::RejectedKeys>()?;
    module.add_class::<events::LoopStep>()?;
    module.add_class::<events::LoopTiming>()?;
    module.add_class::<lookup::StepRows>()?;
    module.add_class::<events::ValidationDue>()?;
    module.add_class::<export::Scratch>()?;
    module.add_class::<group::Group>()?;
    module.add_class::<job::Job>()?;
    module.add_class::<hold::ModelHold>()?;
    module.add_class::<job::ModelVersion>()?;
    module.add_class::<loader::Loop>()?;
    module.add_class::<location::Location>()?;
    module.add_class::<metric_events::MetricEvent>()?;
    module.add_class::<metrics::Coverage>()?;
    module.add_class::<metrics::Ranking>()?;
    module.add_class::<metrics::Search>()?;
    module.add_class::<metrics::Slicer>()?;
    module.add_class::<metrics::Breakdown>()?;
    module.add_class::<metrics::CatalogCoverage>()?;
    module.add_class::<evaluate::Events>()?;
    module.add_function(wrap_pyfunction!(spec::item_set_tables, module)?)?;
    module.add_class::<plain::PlainReader>()?;
    module.add_class::<plain::PlainRows>()?;
    module.add_class::<pool::Pooling>()?;
    module.add_class::<predict::Model>()?;
    module.add_class::<predict::Recommender>()?;
    module.add_class::<signature::Signature>()?;
    module.add_class::<push::DeferredPush>()?;
    module.add_class::<rows::KeyRule>()?;
    module.add_class::<rows::RowInfo>()?;
    module.add_function(wrap_pyfunction!(local_rank, module)?)?;
    module.add_function(wrap_pyfunction!(own_gpu, module)?)?;
    module.add_function(wrap_pyfunction!(is_gpu_assigned, module)?)?;
    module.add_function(wrap_pyfunction!(rank, module)?)?;
    module.add_function(wrap_pyfunction!(run_program, module)?)?;
    module.add_function(wrap_pyfunction!(cluster::install_tls, module)?)?;
    module.add_function(wrap_pyfunction!(cluster::save_automatically, module)?)?;
    module.add_function(wrap_pyfunction!(data::hash, module)?)?;
    module.add_function(wrap_pyfunction!(data::hash_integers, module)?)?;
    module.add_function(wrap_pyfunction!(plain::parse_size, module)?)?;
    module.add_function(wrap_pyfunction!(plain::time_unit, module)?)?;
    module.add_function(wrap_pyfunction!(export::assist_export, module)?)?;
    module.add_function(wrap_pyfunction!(export::export, module)?)?;
    module.add_function(wrap_pyfunction!(export::is_free_for_export, module)?)?;
    module.add_function(wrap_pyfunction!(export::keep_checkpoint, module)?)?;
    module.add_function(wrap_pyfunction!(export::prune_checkpoints, module)?)?;
    module.add_function(wrap_pyfunction!(location::restore_slashes, module)?)?;
    module.add_function(wrap_pyfunction!(metrics::metric, module)?)?;
    module.add_function(wrap_pyfunction!(metrics::class_metric, module)?)?;
    module.add_function(wrap_pyfunction!(metrics::constant_metrics, module)?)?;
    module.add_function(wrap_pyfunction!(metrics::poor_labels, module)?)?;
    module.add_function(wrap_pyfunction!(evaluate::evaluate_labels, module)?)?;
    module.add_function(wrap_pyfunction!(evaluate::evaluate_lists, module)?)?;
    module.add_function(wrap_pyfunction!(program::initializer, module)?)?;
    module.add_function(wrap_pyfunction!(program::add_map_features, module)?)?;
    module.add_function(wrap_pyfunction!(program::loop_records, module)?)?;
    module.add_function(wrap_pyfunction!(program::set_loop_record, module)?)?;
    module.add_function(wrap_pyfunction!(migration::check_format, module)?)?;
    module.add_function(wrap_pyfunction!(migration::dense_layout, module)?)?;
    module.add_function(wrap_pyfunction!(migration::warm_start_layout, module)?)?;
    module.add_function(wrap_pyfunction!(migration::align_warm_start, module)?)?;
    module.add_function(wrap_pyfunction!(migration::note_inputs, module)?)?;
    module.add_function(wrap_pyfunction!(migration::check_schema, module)?)?;
    module.add_function(wrap_pyfunction!(migration::relayout, module)?)?;
    module.add_function(wrap_pyfunction!(spec::check_consistency, module)?)?;
    module.add_function(wrap_pyfunction!(spec::option_defaults, module)?)?;
    module.add_function(wrap_pyfunction!(spec::check_length, module)?)?;
    module.add_function(wrap_pyfunction!(spec::check_optimizer, module)?)?;
    module.add_function(wrap_pyfunction!(spec::check_table, module)?)
}
