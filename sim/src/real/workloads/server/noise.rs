//! Random requests of every shape, on names that no other client uses.
//!
//! Nothing predicts their results. They must cause no internal error, and leave the replicas equal.

use std::{fmt::Debug, sync::Arc};

use futures_util::FutureExt as _;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use quorate_coord_client::{
    Call, Client, Error,
    pb::{
        DESCRIPTORS,
        etcdserverpb::*,
        messaging::{ExecuteRequest, outcome},
    },
};
use tonic::Code;

use super::users::Users;
use crate::rng::Rng;

/// Names, keys and values. No key of another client lies between two of them.
const TEXTS: [&str; 9] = ["a", "a", "a", "a", "a", "b", "c.fifo", "String", ""];
const NUMBERS: [u32; 10] = [0, 0, 0, 1, 1, 2, 3, 60, 2000, u32::MAX];

const MAX_DEPTH: usize = 6;

struct Noise {
    users: Arc<Users>,
    client: Client,
    rng: Rng,
    descriptors: DescriptorPool,
    /// What the server has handed out, since a guess would be refused.
    receipts: Vec<String>,
    entry_times: Vec<u64>,
}

pub(super) async fn run(users: Arc<Users>) {
    let noise = Noise {
        client: users.client(),
        rng: users.rng(),
        users: users.clone(),
        descriptors: DescriptorPool::decode(DESCRIPTORS).expect("the build has written them"),
        receipts: Vec::new(),
        entry_times: Vec::new(),
    };
    users.together("random requests", [noise.run().boxed()]).await;
}

/// Sends one of these requests of etcd's API.
macro_rules! send_one {
    ($noise:expr, $($request:ident),*) => {{
        let name = $noise.rng.pick(&[$(stringify!($request)),*]);
        $(if name == stringify!($request) {
            $noise.send::<$request>(&format!("etcdserverpb.{name}")).await;
        })*
    }};
}

impl Noise {
    async fn run(mut self) {
        while self.users.pause(&mut self.rng).await {
            send_one!(self, PutRequest, RangeRequest, DeleteRangeRequest, TxnRequest, TxnRequest);
            send_one!(self, AuthUserAddRequest, AuthUserDeleteRequest, AuthUserChangePasswordRequest);
            send_one!(self, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserGrantRoleRequest);
            send_one!(self, AuthUserGetRequest, AuthUserListRequest, AuthRoleGetRequest, AuthRoleListRequest);
            for _ in 0..8 {
                self.execute().await;
            }
        }
    }

    async fn execute(&mut self) -> Option<()> {
        let response = self.send::<ExecuteRequest>("quorate.messaging.v1.ExecuteRequest").await?;
        for result in response.outcomes.into_iter().filter_map(|outcome| outcome.result) {
            match result {
                outcome::Result::Queue(it) => {
                    self.receipts.extend(it.messages.into_iter().map(|it| it.receipt));
                }
                outcome::Result::Stream(it) => self.entry_times.extend(it.id.map(|id| id.ms)),
                _ => {}
            }
        }
        Some(())
    }

    async fn send<R: Call<Answer: Debug> + prost::Message + Default>(
        &mut self,
        name: &str,
    ) -> Option<R::Answer> {
        let descriptor = self.descriptors.get_message_by_name(name).expect("the message exists");
        let request: R = self.message(&descriptor, 0).transcode_to().expect("the name is that of the type");
        match self.client.run(request).await {
            Err(Error::Refused { code, .. }) if code != Code::Internal => None,
            result => self.users.allow(name, result),
        }
    }

    fn message(&mut self, descriptor: &MessageDescriptor, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        let mut fields = Vec::from_iter(descriptor.fields().filter(|_| depth < MAX_DEPTH));
        // The last field of a `oneof` replaces the others.
        self.rng.shuffle(&mut fields);
        for field in fields {
            let count = match field.name() {
                "wait_ms" => 0,
                "keys" if depth == 0 => self.rng.chance(0.1).into(),
                "operations" => self.rng.magnitude(1, 10),
                _ if field.is_list() => self.rng.pick(&[0, 1, 1, 2]),
                _ if field.field_descriptor_proto().proto3_optional() => self.rng.chance(0.25).into(),
                _ => self.rng.chance(0.9).into(),
            };
            let mut values = Vec::from_iter((0..count).map(|_| self.value(&field, depth)));
            let value = if field.is_list() { Some(Value::List(values)) } else { values.pop() };
            value.into_iter().for_each(|value| message.set_field(&field, value));
        }
        message
    }

    fn value(&mut self, field: &FieldDescriptor, depth: usize) -> Value {
        let (text, number, age) = (self.rng.pick(&TEXTS), self.rng.pick(&NUMBERS), self.rng.index(4));
        match (field.name(), field.kind()) {
            ("receipt", _) => Value::String(self.receipts.iter().nth_back(age).cloned().unwrap_or_default()),
            ("ms", _) if number > 0 => Value::U64(self.entry_times.iter().nth_back(age).map_or(1, |ms| *ms)),
            ("independent", _) => Value::Bool(self.rng.chance(0.8)),
            (_, Kind::Message(inner)) => Value::Message(self.message(&inner, depth + 1)),
            (_, Kind::Enum(names)) => Value::EnumNumber(self.rng.index(names.values().len()) as i32),
            (_, Kind::Bool) => Value::Bool(self.rng.chance(0.3)),
            (_, Kind::String) => Value::String(text.into()),
            (_, Kind::Bytes) => Value::Bytes(text.into()),
            (_, Kind::Uint32) => Value::U32(number),
            (_, Kind::Int64) => Value::I64((number as i32).into()),
            _ => Value::U64(i64::from(number as i32) as u64),
        }
    }
}
