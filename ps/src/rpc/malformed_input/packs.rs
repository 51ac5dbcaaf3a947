//! Pulls of packs, which may name tables that do not belong together.
// tidy: not simulated: tests.

use downpour_core::id::VariableId;
use downpour_core::model::tensor_bytes::floats;
use downpour_proto::pack::put_table;

use super::*;

/// A table like [`COUNTS`].
const TWIN: VariableId = VariableId(4);

/// Pulls keys 3 and 9 of `second`, after the first `count` keys of [`COUNTS`].
async fn pull_pack(count: usize, second: VariableId) -> Result<PullResult, tonic::Status> {
    let (host, current) = serving();
    let mut job = JobView::clone(&view(2, route(1, 1, 1, &[1])));
    let mut twin = job.variables[0].clone();
    twin.id = TWIN;
    twin.spec.name = "twin".into();
    job.variables.push(twin);
    host.on_view(job);
    let mut push = a_push();
    push.parts[0].updates[0].variable = TWIN.0;
    push::apply(&host.process, &current, push).await?.settle(&host.process).await;

    let mut request = a_pull();
    let mut more_tables = BytesMut::new();
    put_table(&mut more_tables, second, count);
    let rows = &mut request.parts[0].rows[0];
    rows.keys = (0..count as u64).chain([3, 9]).flat_map(u64::to_le_bytes).collect();
    rows.more_tables = more_tables.freeze();
    let mut reply = pull::serve(Some(&host), request, &mut BytesMut::new()).await?;
    Ok(reply.parts.remove(0).result.expect("a result"))
}

#[tokio::test]
async fn pull_returns_one_tensor_for_a_pack() {
    for count in [0, 10, 2047, 5000] {
        let result = pull_pack(count, TWIN).await;
        let Ok(PullResult::Pulled(pulled)) = &result else { panic!("{result:?}") };
        assert_eq!(pulled.rows.len(), 1);
        assert!(floats(&pulled.rows[0]).eq(std::iter::repeat_n(0.0, count).chain([1.0, 2.0])));
    }
}

#[tokio::test]
async fn pull_of_a_pack_checks_each_of_its_tables() {
    let unknown = pull_pack(10, VariableId(99)).await;
    assert!(matches!(unknown, Ok(PullResult::Retry(_))), "{unknown:?}");
    for (second, problem) in [
        (EMBEDDING, "tables 1 and 3 have different dimensions"),
        (DENSE, "variable 2 is of the wrong kind"),
        (COUNTS, "variable 1 appears twice"),
    ] {
        let status = pull_pack(10, second).await.expect_err(problem);
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().contains(problem), "{status}");
    }
}
