package snapshot

import (
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/launch"
)

func (s *server) header() *pb.ResponseHeader {
	s.t.Helper()
	resp, err := s.Range(s.t.Context(), &pb.RangeRequest{Key: []byte("k")})
	if err != nil {
		s.t.Fatal(err)
	}
	return resp.Header
}

// electAndStop restarts a server, which begins a term each time. It returns the last header that a client has seen.
func electAndStop(t *testing.T, p *launch.Server) (seen *pb.ResponseHeader) {
	t.Helper()
	for range 3 {
		if err := p.Start(t.Context()); err != nil {
			t.Fatal(err)
		}
		seen = connect(t, p).header()
		if err := p.Stop(); err != nil {
			t.Fatal(err)
		}
	}
	return seen
}

// Patroni takes a server for stale while its term is lower than one that the same cluster ID has shown.
func TestTermGoesOn(t *testing.T) {
	etcd := launch.Prepare(t, launch.Options{Binary: "etcd"})
	seen := electAndStop(t, etcd)
	follow := func(what string, dataDir string, seen *pb.ResponseHeader) *launch.Server {
		t.Helper()
		p := launch.Run(t, launch.Options{DataDir: dataDir, PeerURL: etcd.PeerURL})
		if now := connect(t, p).header(); now.ClusterId != seen.ClusterId || now.RaftTerm <= seen.RaftTerm {
			t.Errorf("%s: clients have seen {%v}, and now get {%v}", what, seen, now)
		}
		if err := p.Stop(); err != nil {
			t.Fatal(err)
		}
		return p
	}
	migrate := func(from string) (to string) {
		to = filepath.Join(t.TempDir(), "data")
		run(t, "keelson", "migrate", "--from=dir:"+from, "--to=dir:"+to, "--initial-advertise-peer-urls="+etcd.PeerURL, "--initial-cluster=default="+etcd.PeerURL)
		return to
	}
	migrated := follow("a migration from etcd", migrate(etcd.DataDir), seen)
	follow("a start on etcd's directory", etcd.DataDir, seen)
	seen = electAndStop(t, migrated)
	follow("a migration from Keelson", migrate(migrated.DataDir), seen)
}
