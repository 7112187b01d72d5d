// Package load runs the benchmark's loads. A load starts its servers, sends requests with the public etcd client, checks the
// responses and returns figures. The package does not know which servers are compared, how many rounds run, or what the
// performance targets are.
//
// Every load follows these rules:
//
//   - An error response, a refused transaction or a failed check ends the run with an error and without figures.
//   - Clients do not retry, except in the loads "failover" and "large". A whole load is repeated if the cluster's leader changes.
//   - Writes are verified. Most loads check the key count and a sample of the values. They also check that each client's revisions rise.
//   - Keys look like kube-apiserver's. Values are random bytes, so compression gains nothing.
//   - Clients must do little work, because they run on the same machine as the server and use half of the machine's CPU time.
//     An operation only reads the clock, builds a key and sends a request.
package load
