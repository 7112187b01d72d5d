// Package cluster sends a sequence of membership changes to a cluster of three and compares the answers with etcd's.
// It compares codes, error texts, and the fields that do not vary between runs. Another test moves a cluster from http to https.
//
// testdata/etcd.txt has etcd's answers, one line per call. To record them again, pass -rewrite and -server=etcd.
// Some calls test the server's own timeout. The client's deadline is much longer, so that the server's error is recorded.
//
// The tests poll until a leader is elected or lost. They also wait before a membership change, which requires that the members
// have been connected for five seconds.
package cluster
