//! Traces, as a collector receives them by OTLP.

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::any_value::Value as Attribute,
    trace::v1::Span,
};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Response, Status, transport::Server};

use super::*;

/// Keeps all spans, each with the id of its host. Refuses them once the flag is set.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<(u64, Span)>>>, Arc<AtomicBool>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        if self.1.load(Relaxed) {
            return Err(Status::internal("broken"));
        }
        for of_host in request.into_inner().resource_spans {
            let mut attributes = of_host.resource.unwrap_or_default().attributes.into_iter();
            let id = attributes.find(|one| one.key == "service.instance.id").and_then(|one| one.value?.value);
            let id = if let Some(Attribute::StringValue(id)) = id { id.parse().unwrap_or(0) } else { 0 };
            let spans = of_host.scope_spans.into_iter().flat_map(|scope| scope.spans).map(|span| (id, span));
            self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(spans);
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    fn spans(&self) -> Vec<(u64, Span)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The spans below one, as text: `NAME@HOST(CHILDREN)`.
    fn below(&self, parent: &[u8]) -> String {
        let children = self.spans().into_iter().filter(|(_, span)| span.parent_span_id == parent);
        let mut texts: Vec<String> =
            children.map(|(host, span)| format!("{}@{host}({})", span.name, self.below(&span.span_id))).collect();
        texts.sort();
        texts.join(" ")
    }
}

/// Starts a collector and a cluster that traces one in so many calls.
async fn start_traced(one_in: u64) -> Result<(Cluster, Collector)> {
    let socket = TcpListener::bind("127.0.0.1:0").await?;
    let collector = Collector::default();
    let tables =
        format!("[telemetry]\ntrace_endpoint = \"http://{}\"\ntrace_one_in = {one_in}\n", socket.local_addr()?);
    let service = TraceServiceServer::new(collector.clone());
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(socket)));
    Ok((start(&tables, telegraft_modules::KV).await?, collector))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trace_follows_a_write_from_the_client_to_every_replica() -> Result<()> {
    let (mut cluster, collector) = start_traced(0).await?;
    put(&cluster, "not traced", 1).await?;
    let mut number = 0_u8;
    // Only an election during the write makes another attempt necessary.
    until("a whole trace", 2 * PATIENCE, async || {
        let leader = cluster.wait_for_leader().await?.id;
        let follower = leader % 3 + 1;
        number += 1;
        let span = format!("{number:02x}").repeat(8);
        put_with(cluster.client(follower)?, &[("traceparent", &format!("00-{}-{span}-00", "bb".repeat(16)))]).await?;
        put_with(cluster.client(follower)?, &[("traceparent", &format!("00-{}-{span}-01", "aa".repeat(16)))]).await?;
        let everywhere = "apply@1() apply@2() apply@3() log write@1() log write@2() log write@3()";
        let expected =
            format!("kv.v1.Kv/Put@{follower}(write@{follower}(forward@{follower}(propose@{leader}({everywhere}))))");
        until("all spans", PATIENCE / 3, async || {
            let seen = collector.below(&[number; 8]);
            ensure!(seen == expected, "{seen}");
            Ok(())
        })
        .await
    })
    .await?;
    for (_, span) in collector.spans() {
        ensure!(span.trace_id == [0xaa; 16] && span.start_time_unix_nano <= span.end_time_unix_nano, "{span:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_a_replica_sends_a_write_on_its_stream_to_the_leader() -> Result<()> {
    let (cluster, collector) = start_traced(0).await?;
    let owner = create_machine(&cluster, "solo", 1).await?[0];
    let other = owner % 3 + 1;
    let mut number = 0_u8;
    // A write goes by itself while the leader's directory is behind.
    until("a whole trace", 2 * PATIENCE, async || {
        number += 1;
        let parent = format!("00-{}-{}-01", "aa".repeat(16), format!("{number:02x}").repeat(8));
        put_with(cluster.client(other)?, &[("traceparent", &parent), ("telegraft-machine", "solo")]).await?;
        let expected = format!("@{other}(forward@{other}(kv.v1.Kv/Put@{owner}(write@{owner}(propose@{owner}(");
        until("all spans", PATIENCE / 3, async || {
            let seen = collector.below(&[number; 8]);
            ensure!(seen.contains(&expected), "{seen}");
            Ok(())
        })
        .await
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_begins_traces_itself_also_in_streams_and_drops_those_that_are_refused() -> Result<()> {
    let (cluster, collector) = start_traced(1).await?;
    let mut stream = telegraft_tests::stream::CallStream::open(cluster.client(2)?).await?;
    let request = PutRequest { key: "a".to_owned(), ..PutRequest::default() };
    stream.send(telegraft_tests::stream::write("", "kv.v1.Kv/Put", &request, 1), PATIENCE);
    stream.finish().await?;
    until("the traces", PATIENCE, async || {
        let roots = collector.below(&[]);
        ensure!(roots.contains("telegraft.v1.Cluster/Status@1()") && roots.contains(" write@2("), "{roots}");
        ensure!(value(&get(&cluster, 2, "/metrics").await?.body, "telegraft_spans_exported_total")? > 0.0);
        Ok(())
    })
    .await?;
    collector.1.store(true, Relaxed);
    until("spans to be dropped", PATIENCE, async || {
        put(&cluster, "b", 1).await?;
        ensure!(value(&get(&cluster, 2, "/metrics").await?.body, "telegraft_spans_dropped_total")? > 0.0);
        ensure!(cluster.host(2)?.output()?.contains("check telemetry.trace_endpoint"));
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_new_spans_notices_that_its_collector_is_back() -> Result<()> {
    let (cluster, collector) = start_traced(1).await?;
    let host = cluster.host(2)?;
    collector.1.store(true, Relaxed);
    until("the failure of the export", PATIENCE, async || {
        cluster.client(2)?.status(false).await?;
        ensure!(host.output()?.contains("the controller trace_export fails"));
        Ok(())
    })
    .await?;
    // All spans that wait are dropped meanwhile.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    collector.1.store(false, Relaxed);
    until("the end of the failure", PATIENCE, async || {
        ensure!(host.output()?.contains("the controller trace_export works again"));
        Ok(())
    })
    .await?;
    cluster.passed()
}
