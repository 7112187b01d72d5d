// Package standby tests --standby-of and keelson cutover with real servers as the source.
//
// TestEtcd runs one table of cases on the pinned etcd, and TestOldSourceEtcd runs it on etcd 3.5 and 3.6. Some cases have no standby.
// They record the behaviour of etcd on which a cutover relies. `make test-old-sources` runs the tests named TestOldSource.
package standby
