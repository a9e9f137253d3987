//! The queue cycle on a RabbitMQ quorum queue, through the `amqprs` crate.

use std::time::Duration;

use amqprs::{
    Ack, BasicProperties, Cancel, CloseChannel, FieldTable, Nack, Return,
    callbacks::ChannelCallback,
    channel::{
        BasicAckArguments, BasicConsumeArguments, BasicPublishArguments, BasicQosArguments, Channel,
        ConfirmSelectArguments, ConsumerMessage, QueueDeclareArguments,
    },
    connection::{Connection, OpenConnectionArguments},
    error::Error,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::{
    Result, Spec,
    load::{Step, stopped},
};

const QUEUE: &str = "bench";
const BATCH: u16 = 10;

pub(crate) struct Client {
    _connection: Connection,
    channel: Channel,
    confirms: UnboundedReceiver<Option<Ack>>,
    deliveries: UnboundedReceiver<ConsumerMessage>,
    published: u64,
    body: Vec<u8>,
}

impl Client {
    pub(crate) async fn connect(spec: &'static Spec, index: u64) -> Result<Self> {
        let (host, port) = spec.endpoint(index)?.split_once(':').ok_or("an endpoint is HOST:PORT")?;
        let connection =
            Connection::open(&OpenConnectionArguments::new(host, port.parse()?, "guest", "guest")).await?;
        let channel = connection.open_channel(None).await?;
        let (sender, confirms) = unbounded_channel();
        channel.register_callback(Confirms(sender)).await?;
        channel.confirm_select(ConfirmSelectArguments::new(false)).await?;
        let mut arguments = FieldTable::new();
        arguments.insert("x-queue-type".try_into()?, "quorum".into());
        channel
            .queue_declare(QueueDeclareArguments::durable_client_named(QUEUE).arguments(arguments).finish())
            .await?;
        channel.basic_qos(BasicQosArguments::new(0, BATCH, false)).await?;
        let (_, deliveries) = channel.basic_consume_rx(BasicConsumeArguments::new(QUEUE, "")).await?;
        Ok(Self {
            _connection: connection,
            channel,
            confirms,
            deliveries,
            published: 0,
            body: spec.payload().into(),
        })
    }
}

impl Step for Client {
    /// Publishes ten messages, waits for their confirms, takes ten deliveries and acknowledges them at once.
    async fn step(&mut self, _: u64) -> Result<u64> {
        let mut unconfirmed = Vec::new();
        for _ in 0..BATCH {
            let properties = BasicProperties::default().with_persistence(true).finish();
            self.channel
                .basic_publish(properties, self.body.clone(), BasicPublishArguments::new("", QUEUE))
                .await?;
            self.published += 1;
            unconfirmed.push(self.published);
        }
        while !unconfirmed.is_empty() {
            let ack = self.confirms.recv().await.flatten().ok_or("the broker refused a message")?;
            unconfirmed.retain(|&tag| {
                if ack.mutiple() { tag > ack.delivery_tag() } else { tag != ack.delivery_tag() }
            });
        }
        let (mut received, mut last) = (0, 0);
        while received < BATCH {
            match tokio::time::timeout(Duration::from_millis(200), self.deliveries.recv()).await {
                Ok(message) => {
                    last = message
                        .and_then(|message| message.deliver)
                        .ok_or("the consumer ended")?
                        .delivery_tag();
                    received += 1;
                }
                // Clients that have finished may hold the remaining messages.
                Err(_) if stopped() => return Ok(0),
                Err(_) => {}
            }
        }
        self.channel.basic_ack(BasicAckArguments::new(last, true)).await?;
        Ok(BATCH.into())
    }
}

/// Forwards publisher confirms, and `None` for a refusal.
struct Confirms(UnboundedSender<Option<Ack>>);

#[async_trait::async_trait]
impl ChannelCallback for Confirms {
    async fn close(&mut self, _: &Channel, _: CloseChannel) -> std::result::Result<(), Error> {
        self.0.send(None).ok();
        Ok(())
    }

    async fn cancel(&mut self, _: &Channel, _: Cancel) -> std::result::Result<(), Error> {
        Ok(())
    }

    async fn flow(&mut self, _: &Channel, active: bool) -> std::result::Result<bool, Error> {
        Ok(active)
    }

    async fn publish_ack(&mut self, _: &Channel, ack: Ack) {
        self.0.send(Some(ack)).ok();
    }

    async fn publish_nack(&mut self, _: &Channel, _: Nack) {
        self.0.send(None).ok();
    }

    async fn publish_return(&mut self, _: &Channel, _: Return, _: BasicProperties, _: Vec<u8>) {
        self.0.send(None).ok();
    }
}
