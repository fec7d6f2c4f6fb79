//! Client libraries and job queues, unchanged, through weft.

mod bullmq;
mod celery;
mod channels_redis;
mod clients;
mod dramatiq;
mod examples;
mod python;
mod rq;
