// Package cluster sends a sequence of membership changes to a cluster of three and compares the answers with etcd's.
// It compares codes, error texts, and the fields that are equal in every run. Another test moves a cluster from http to https.
//
// testdata/etcd.txt has etcd's answers, one line per call; -rewrite records them again. Some calls must time out on the server.
// Their client deadline is much longer than etcd's request timeout, so the recorded line shows that the server answered first.
//
// The tests wait by polling: until the members have been connected for five seconds, a leader exists, or the leader is gone.
package cluster
