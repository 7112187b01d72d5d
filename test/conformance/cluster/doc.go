// Package cluster sends a sequence of membership changes to a cluster of three and compares the answers with etcd's.
// It compares codes, error texts, and the fields that are equal in every run. Another test moves a cluster from http to https.
//
// testdata/etcd.txt has etcd's answers, one line per call; -rewrite records them again. If the server must end a call,
// the client's deadline is much longer than etcd's request timeout. So each line also shows that the answer came in time.
//
// The tests poll for conditions: the members have been connected for five seconds, a leader exists, or the leader is gone.
package cluster
