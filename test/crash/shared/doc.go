// Package shared injects faults into servers that share a store, and into the store itself. Then it checks all responses.
//
// The servers are Keelson processes on one Postgres database, each connected through its own proxy. A run against an etcd cluster
// validates the tests themselves. Some clients switch servers after every request, others only when a request gets no answer.
//
// Each round injects one fault: kill -9, a paused process, a database outage, or connections that break or hang. Then the test checks:
//
//   - Every request finishes within its timeout.
//   - Every server recovers soon after the fault, and none exits unexpectedly.
//   - Every watcher sees all its events. Each server has three watchers: one resumes broken streams, one also reconnects at random,
//     and one watches a subset of the keys. Another watcher switches between servers.
//
// After the last round, history.Check checks the responses in revision order, and linear.Check checks linearizability.
// The servers' hashes must be equal, and the log in Postgres must satisfy its invariants.
// A request may fail, but its error must not mislead the client about whether the request took effect.
package shared
