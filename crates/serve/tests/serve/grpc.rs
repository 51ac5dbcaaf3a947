use bytes::Bytes;
use downpour_serve::proto::grpc_inference_service_client::GrpcInferenceServiceClient as Client;
use downpour_serve::proto::{
    Contents, ModelInferRequest, ModelRequest, ServerLiveRequest, ServerMetadataRequest,
    ServerReadyRequest, Tensor,
};
use tonic::Code;

use crate::support::{Server, assert_logits, floats};

const ID: u64 = (1 << 53) + 1;

pub(crate) async fn connect(server: &Server) -> Client<tonic::transport::Channel> {
    Client::connect(format!("http://{}", server.address)).await.unwrap()
}

/// Returns a request whose logits are 3.375 and 0.25.
pub(crate) fn typed() -> ModelInferRequest {
    let tensor = |name: &str, datatype: &str, shape: &[i64], contents| Tensor {
        name: name.into(),
        datatype: datatype.into(),
        shape: shape.into(),
        contents: Some(contents),
        ..Default::default()
    };
    let tags = ["a", "b", "b", ""].map(Bytes::from).into();
    let none = Contents::default;
    let inputs = vec![
        tensor("user", "UINT64", &[2], Contents { uint64_contents: vec![ID, ID - 1], ..none() }),
        tensor("tags", "BYTES", &[2, 2], Contents { bytes_contents: tags, ..none() }),
        tensor("price", "FP32", &[2, 1], Contents { fp32_contents: vec![10., f32::NAN], ..none() }),
    ];
    ModelInferRequest { model_name: "tiny".into(), id: "7".into(), inputs, ..Default::default() }
}

fn raw() -> ModelInferRequest {
    let mut request = typed();
    request.inputs.iter_mut().for_each(|input| input.contents = None);
    request.raw_input_contents = vec![
        [ID, ID - 1].map(u64::to_le_bytes).concat().into(),
        Bytes::from("\x01\0\0\0a\x01\0\0\0b\x01\0\0\0b\0\0\0\0"),
        [10., f32::NAN].map(f32::to_le_bytes).concat().into(),
    ];
    request
}

#[tokio::test]
async fn response_has_the_form_of_its_request() {
    let server = Server::start("");
    let mut client = connect(&server).await;
    assert!(client.server_live(ServerLiveRequest {}).await.unwrap().get_ref().live);
    assert!(client.server_ready(ServerReadyRequest {}).await.unwrap().get_ref().ready);
    let metadata = client.server_metadata(ServerMetadataRequest {}).await.unwrap();
    assert_eq!(metadata.get_ref().name, "downpour-serve");
    let model = |name: &str| ModelRequest { name: name.into(), version: String::new() };
    assert!(client.model_ready(model("tiny")).await.unwrap().get_ref().ready);
    assert!(!client.model_ready(model("other")).await.unwrap().get_ref().ready);
    let versions = client.model_metadata(model("tiny")).await.unwrap().into_inner().versions;

    let response = client.model_infer(typed()).await.unwrap().into_inner();
    assert_eq!((&*response.id, &response.model_version), ("7", &versions[0]));
    assert_eq!(response.outputs[0].shape, [2, 1]);
    assert_logits(&response.outputs[0].contents.as_ref().unwrap().fp32_contents, &[3.375, 0.25]);
    let response = client.model_infer(raw()).await.unwrap().into_inner();
    assert_eq!(response.outputs[0].contents, None);
    assert_logits(&floats(&response.raw_output_contents[0]), &[3.375, 0.25]);
}

#[tokio::test]
async fn malformed_requests_get_a_code_and_a_cause() {
    let server = Server::start("--request-bytes-max=200000");
    let mut client = connect(&server).await;
    type Change = fn(&mut ModelInferRequest);
    let cases: [(Change, Code, &str); 10] = [
        (|request| request.model_name = "other".into(), Code::NotFound, "other"),
        (|request| request.model_version = "1".into(), Code::NotFound, "version"),
        (|request| request.inputs[0].shape = vec![i64::MAX, 4], Code::InvalidArgument, "user"),
        (|request| request.inputs[0].datatype = "é".repeat(50_000), Code::InvalidArgument, "user"),
        (|request| request.inputs[2].name = "cost".into(), Code::InvalidArgument, "price"),
        (|request| request.raw_input_contents[1].truncate(3), Code::InvalidArgument, "tags"),
        (|request| request.raw_input_contents.truncate(2), Code::InvalidArgument, "price"),
        (
            |request| request.raw_input_contents.push(Bytes::new()),
            Code::InvalidArgument,
            "no input",
        ),
        (|request| request.inputs.resize(60_000, Tensor::default()), Code::OutOfRange, "too many"),
        (
            |request| request.raw_input_contents[1] = vec![0; 4 << 20].into(),
            Code::OutOfRange,
            "bytes",
        ),
    ];
    for (change, code, word) in cases {
        let mut request = raw();
        change(&mut request);
        let status = client.model_infer(request).await.unwrap_err();
        assert!(status.code() == code && status.message().contains(word), "{word}: {status}");
    }
    client.model_infer(raw()).await.unwrap();
}
