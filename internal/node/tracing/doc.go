// Package tracing turns gRPC calls and their steps (package spans) into OpenTelemetry spans, and sends those to a collector. It is the only
// package that imports OpenTelemetry. It knows nothing of flags or storage.
//
// These rules hold:
//
//   - No request waits for the collector. The queue of spans is bounded, and drops new spans when it is full.
//   - A span may have keys, but never a value, a password or a token.
//   - A call has a bounded number of spans. The span of a stream without a natural end stops at the first answer.
//   - The package sets no global variable of OpenTelemetry, and passes no export error to the global handler.
//
// A Tracer is safe for concurrent use.
package tracing
