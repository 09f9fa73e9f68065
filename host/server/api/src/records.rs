//! `telegraft.v1.Records`. `checks::guard` has checked the permission, which is that of the whole cluster.

use bytes::BytesMut;
use futures::{StreamExt as _, stream::BoxStream};
use telegraft_directory::records::RECORDS_BYTES_MAX;
use telegraft_proto::v1::{BackupPart, RecordsPart, RestoredRecords, SaveRecords, records_server::Records};
use telegraft_server_backups::{
    records::{self, RecordsRestoration},
    send::PART_BYTES,
};
use telegraft_server_base::refusal::Refusal;
use tonic::{Request, Response, Status, Streaming};

use crate::service::Service;

#[tonic::async_trait]
impl Records for Service {
    type SaveStream = BoxStream<'static, Result<BackupPart, Status>>;

    async fn save(&self, request: Request<SaveRecords>) -> Result<Response<Self::SaveStream>, Status> {
        let (requester, request) = self.split_request(request);
        let file = records::records_file(&self.machines, &self.features.backups.keys, &requester, request).await?;
        let parts: Vec<_> = file.chunks(PART_BYTES).map(|part| BackupPart { data: file.slice_ref(part) }).collect();
        Ok(Response::new(futures::stream::iter(parts).map(Ok).boxed()))
    }

    async fn restore(&self, request: Request<Streaming<RecordsPart>>) -> Result<Response<RestoredRecords>, Status> {
        let _upload = self.host.ports.bounds.begin_upload()?;
        let (requester, mut stream) = self.split_request(request);
        let RecordsPart { data, replace, is_copy } = stream.message().await?.unwrap_or_default();
        if is_copy {
            records::hold_new_machines(&requester).await?;
        }
        let mut file = BytesMut::from(data);
        while let Some(part) = stream.message().await? {
            if (file.len() + part.data.len()) as u64 > RECORDS_BYTES_MAX {
                return Err(Refusal::bad_call(format!("records have at most {} MiB", RECORDS_BYTES_MAX >> 20)).into());
            }
            file.extend_from_slice(&part.data);
        }
        let RecordsRestoration { mut results, client_authority } =
            records::restore(&self.machines, &self.features.backups.keys, &requester, file.freeze(), replace).await?;
        if let Some(saved) = client_authority {
            results.records.push(self.authority_requests(&requester).restore_client_authority(&saved).await?);
        }
        Ok(Response::new(results))
    }
}
