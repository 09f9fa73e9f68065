//! Messages and methods of the service, generated from its .proto file.

telegraft_guest::include_proto!("queue.v1");
