// Package metrics exports a server's metrics under etcd's names, so etcd's dashboards and alerts work.
// testdata/etcd.txt lists every etcd metric, with a reason for each omitted one.
//
// A call is counted on the member that the client contacted. For a forwarded call, the leader counts only the effects,
// such as a learner promotion.
//
// # Cost
//
// Counting a request takes a few atomic additions and two map lookups (method and client version). No label is formatted.
// A lock is taken only for a learner promotion, or for a client version that has no label of its own.
// The commit loop adds one lookup and two additions per request (see Applied).
// Figures from the store, the watch hub and the log are read only at scrape time.
//
// Network bytes are counted at each read or write of a connection, for both clients and members (server/peer).
// Under load that is cheaper than counting per message. Unlike etcd's figures, the counts include HTTP/2 framing.
//
// # Labels
//
// Label values come from closed sets: the services' methods, gRPC's codes, at most 16 client versions and at most 64 member IDs.
// Client versions beyond the limit of 16 are counted under the label value "unknown".
//
// # Concurrency
//
// Register must be called only once. All other methods may be called concurrently.
package metrics
