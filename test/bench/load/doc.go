// Package load runs the benchmark's loads. A load starts its servers, sends requests with the public etcd client, checks the
// responses and returns figures. The package does not know which servers are compared, how often, or what their targets are.
//
// Every load follows these rules:
//
//   - An error response, a refused transaction or a failed check ends the run with an error and without figures.
//   - Clients do not retry, except in the failover load. A whole load is repeated if the cluster's leader changes.
//   - Writes are verified: the key count and a sample of the values must be right, and each client's revisions must rise.
//   - Keys look like kube-apiserver's. Values are random bytes.
//   - Clients must use little CPU time, because they share the machine with the server and take half of it. An operation only reads
//     the clock, builds a key and sends a request.
package load
