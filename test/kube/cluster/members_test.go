package cluster

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"k8s.io/kubernetes/cmd/kubeadm/app/constants"

	"github.com/keelson-io/keelson/test/kit/await"
)

// member connects to this host's storage server. It uses the client certificate that kubeadm creates for health checks.
func (h *host) member(t *testing.T) *clientv3.Client {
	t.Helper()
	tls, err := transport.TLSInfo{
		CertFile: h.pki(constants.EtcdHealthcheckClientCertName), KeyFile: h.pki(constants.EtcdHealthcheckClientKeyName),
		TrustedCAFile: h.pki(constants.EtcdCACertName),
	}.ClientConfig()
	if err != nil {
		t.Fatal(err)
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{h.URL()}, TLS: tls, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// leader waits until all hosts agree on a leader, and returns its index.
func leader(t *testing.T, hosts []*host) int {
	t.Helper()
	found := -1
	clients := connect(t, hosts)
	awaitMembers(t, "one leader", func(ctx context.Context) error {
		found = -1
		named := map[uint64]bool{}
		for i, client := range clients {
			status, err := client.Status(ctx, hosts[i].URL())
			if err != nil {
				return err
			}
			if status.Leader == status.Header.MemberId {
				found = i
			}
			named[status.Leader] = true
		}
		if found < 0 || len(named) != 1 {
			return fmt.Errorf("the members report the leaders %v", named)
		}
		return nil
	})
	return found
}

// checkMembers checks that every member lists exactly these hosts as voters, and that the members' hashes are equal.
func checkMembers(t *testing.T, hosts []*host) {
	t.Helper()
	clients := connect(t, hosts)
	var want []string
	for _, h := range hosts {
		want = append(want, fmt.Sprintf("%s %s %s learner=false", h.Name, h.PeerURL, h.URL()))
	}
	slices.Sort(want)
	for i, client := range clients {
		ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
		defer cancel()
		list, err := client.MemberList(ctx)
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, m := range list.Members {
			got = append(got, fmt.Sprintf("%s %s %s learner=%t", m.Name, strings.Join(m.PeerURLs, ","), strings.Join(m.ClientURLs, ","), m.IsLearner))
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("%s says that the members are\n%s\nwant\n%s", hosts[i].Name, strings.Join(got, "\n"), strings.Join(want, "\n"))
		}
	}
	awaitMembers(t, "equal hashes", func(ctx context.Context) error { return equalHashes(ctx, hosts, clients) })
}

// equalHashes compares the members' hashes at one revision. The caller must retry, because kube-apiserver may compact meanwhile.
func equalHashes(ctx context.Context, hosts []*host, clients []*clientv3.Client) error {
	get, err := clients[0].Get(ctx, "none")
	if err != nil {
		return err
	}
	var hashes []string
	for i, client := range clients {
		hash, err := client.HashKV(ctx, hosts[i].URL(), get.Header.Revision)
		if err != nil {
			return err
		}
		hashes = append(hashes, fmt.Sprintf("%08x at %d since %d", hash.Hash, hash.HashRevision, hash.CompactRevision))
	}
	if len(slices.Compact(slices.Clone(hashes))) != 1 {
		return fmt.Errorf("they differ: %v", hashes)
	}
	return nil
}

func connect(t *testing.T, hosts []*host) []*clientv3.Client {
	t.Helper()
	var clients []*clientv3.Client
	for _, h := range hosts {
		clients = append(clients, h.member(t))
	}
	return clients
}

// awaitMembers polls like harness.await, but does not watch the control plane.
func awaitMembers(t *testing.T, what string, check func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	if err := await.Poll(ctx, what, check); err != nil {
		t.Fatal(err)
	}
}
