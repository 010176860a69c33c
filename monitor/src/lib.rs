//! Prometheus metrics, health checks and the bounded HTTP server behind them.
