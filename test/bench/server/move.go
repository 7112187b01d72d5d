package server

import (
	"path/filepath"
	"strings"
)

// MoveSpecs lists the standbys that take a store over, each with its Source. All have the quota of LargeSpecs.
func MoveSpecs(bin string) []Spec {
	etcd := Spec{Name: EtcdRaft, Binary: filepath.Join(bin, "etcd"), Raft: true, Processes: members, args: etcdArgs}.with(largeQuota)
	cluster := etcd
	cluster.Name, cluster.Binary = KeelsonRaft, filepath.Join(bin, "keelson")

	toCluster := cluster
	toCluster.Name, toCluster.Title, toCluster.Source = KeelsonFromEtcd, "etcd 3.7.5 to Keelson", &etcd
	toPostgres := Spec{
		Name: KeelsonToPostgres, Title: "Keelson to Postgres", Source: &cluster,
		Binary: cluster.Binary, Postgres: true, Processes: 2, args: keelsonPostgresArgs,
	}.with(largeQuota)
	return []Spec{toCluster, toPostgres}
}

// StandbyOf returns the Spec of a standby of these processes.
func (s Spec) StandbyOf(source []*Process) Spec {
	var urls []string
	for _, p := range source {
		urls = append(urls, "http://"+p.Client)
	}
	return s.with("--standby-of=" + strings.Join(urls, ","))
}

// with returns s with one more flag.
func (s Spec) with(flag string) Spec {
	args := s.args
	s.args = func(p ports, o Options) []string { return append(args(p, o), flag) }
	return s
}
