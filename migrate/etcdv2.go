package migrate

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/etcdfile"
)

// v2Timeout limits the request for a running server's version 2 keys.
const v2Timeout = time.Minute

// findV2Keys records the source's keys of etcd's version 2 API as lost. They are not in the database, so no migration copies them.
func (m *migration) findV2Keys(ctx context.Context, meta *etcdfile.Meta) {
	if meta.Version != "" {
		return // etcd 3.6 and Keelson have no such keys
	}
	var keys []string
	var err error
	const unseen = "keys of etcd's version 2 API are not copied, and only the etcd's data directory shows all of them"
	switch p := m.From; {
	case p.Kind == Endpoint:
		if keys, err = m.Client.v2Keys(ctx, m.reached); err != nil {
			m.notes, err = append(m.notes, fmt.Sprintf("%s (%v)", unseen, err)), nil
		}
	case p.Kind == EtcdDir:
		keys, err = etcdfile.V2Keys(filepath.Join(p.Where, filepath.Dir(etcdDatabase)), cmp.Or(m.WALDir, filepath.Join(p.Where, etcdWAL)), time.Now())
	case strings.HasSuffix("/"+p.Where, "/"+etcdDatabase):
		keys, err = etcdfile.V2Keys(filepath.Dir(p.Where), filepath.Join(strings.TrimSuffix(p.Where, etcdDatabase), etcdWAL), time.Now())
	default:
		m.notes = append(m.notes, unseen)
	}
	if err != nil { // the log is damaged; Options.IgnoreWAL or a bare database has let the migration get this far
		m.notes = append(m.notes, fmt.Sprintf("keys of etcd's version 2 API are not copied, and it is unknown whether the source has any (%v)", err))
	}
	if len(keys) > 0 {
		m.lost = append(m.lost, etcdfile.DescribeV2Keys(keys))
	}
}

// v2Keys asks a running etcd for its version 2 keys. etcd does not list the names that begin with an underscore.
func (c Client) v2Keys(ctx context.Context, endpoint string) (keys []string, err error) {
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}
	if scheme, socket, _ := strings.Cut(endpoint, "://"); scheme == "unix" || scheme == "unixs" {
		transport.Proxy = nil
		transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", strings.TrimRight(socket, "/"))
		}
		endpoint = strings.Replace(scheme, "unix", "http", 1) + "://localhost"
	}
	if strings.HasPrefix(endpoint, "https:") {
		o := c.Options()
		if transport.TLSClientConfig, err = o.TLS(); err != nil {
			return nil, err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, v2Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, strings.TrimSuffix(endpoint, "/")+"/v2/keys/?recursive=true", nil)
	if err != nil {
		return nil, err
	}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	var answer struct{ Node v2Node }
	if err := json.NewDecoder(resp.Body).Decode(&answer); err != nil || resp.StatusCode != http.StatusOK || !answer.Node.Dir {
		return nil, fmt.Errorf("the server does not list them: HTTP status %d", resp.StatusCode)
	}
	return slices.Sorted(slices.Values(answer.Node.keys(nil))), nil
}

// v2Node is a key or a directory in an answer of the version 2 API.
type v2Node struct {
	Key   string
	Dir   bool
	Nodes []v2Node
}

func (n v2Node) keys(all []string) []string {
	if !n.Dir {
		return append(all, n.Key)
	}
	for _, child := range n.Nodes {
		all = child.keys(all)
	}
	return all
}
