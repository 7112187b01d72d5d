package etcdv3

// Lead is the former name of LeaderFinder.
//
// Deprecated: use [LeaderFinder].
type Lead = LeaderFinder
