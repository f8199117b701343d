//! Monitoring with the real tools: Prometheus, the Prometheus Operator's definitions, Grafana's types, `redis_exporter`
//! and a browser.

mod alerts;
mod dashboard;
mod manifest;
mod objects;
mod prometheus;
mod redis_exporter;

mod status_page;
