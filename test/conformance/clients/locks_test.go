package clients

import (
	"bufio"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/test/kit/await"
)

// grpcConn connects to the port without TLS.
func (s *server) grpcConn(t *testing.T) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(s.plain, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// awaitKeys waits until exactly n keys begin with prefix, which must end in "/".
func awaitKeys(t *testing.T, conn *grpc.ClientConn, prefix string, n int64) {
	t.Helper()
	request := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(prefix[:len(prefix)-1] + "0"), CountOnly: true} // "0" is the byte after "/"
	await.Success(t, fmt.Sprintf("%d keys under %s", n, prefix), func(ctx context.Context) error {
		resp, err := pb.NewKVClient(conn).Range(ctx, request)
		if err != nil {
			return await.GiveUp(err)
		}
		if resp.Count != n {
			return fmt.Errorf("there are %d", resp.Count)
		}
		return nil
	})
}

// TestLockWaits checks that a second client waits for a lock, and that a third client can give up waiting.
func TestLockWaits(t *testing.T) {
	each(t, func(t *testing.T, s *server) {
		conn := s.grpcConn(t)
		locks := v3lockpb.NewLockClient(conn)
		first, err := locks.Lock(t.Context(), &v3lockpb.LockRequest{Name: []byte("l")})
		if err != nil {
			t.Fatal(err)
		}
		got := make(chan error, 1)
		go func() {
			_, err := locks.Lock(t.Context(), &v3lockpb.LockRequest{Name: []byte("l")})
			got <- err
		}()
		awaitKeys(t, conn, "l/", 2)
		ctx, cancel := context.WithCancel(t.Context())
		gone := make(chan error, 1)
		go func() {
			_, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("l")})
			gone <- err
		}()
		awaitKeys(t, conn, "l/", 3)
		cancel()
		if err := <-gone; status.Code(err) != codes.Canceled {
			t.Errorf("the canceled Lock returned %v, want code Canceled", err)
		}
		awaitKeys(t, conn, "l/", 2) // the canceled client has left the queue
		select {
		case err := <-got:
			t.Fatalf("the second Lock returned while the lock was held: %v", err)
		default:
		}
		if _, err := locks.Unlock(t.Context(), &v3lockpb.UnlockRequest{Key: first.Key}); err != nil {
			t.Fatal(err)
		}
		if err := <-got; err != nil {
			t.Error(err)
		}
	})
}

// post sends JSON to the gateway.
func (s *server) post(t *testing.T, path, body string) *http.Response {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+s.plain+path, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { resp.Body.Close() })
	return resp
}

// TestLocksAsJSON locks, unlocks, campaigns and observes through the JSON gateway.
func TestLocksAsJSON(t *testing.T) {
	each(t, func(t *testing.T, s *server) {
		call := func(path, body string, answer any) {
			t.Helper()
			resp := s.post(t, path, body)
			text, err := io.ReadAll(resp.Body)
			if err == nil && resp.StatusCode == http.StatusOK {
				err = json.Unmarshal(text, answer)
			}
			if err != nil || resp.StatusCode != http.StatusOK {
				t.Fatalf("POST %s: status %s, body %s, error %v; want 200 and valid JSON", path, resp.Status, text, err)
			}
		}
		encoded := base64.StdEncoding.EncodeToString
		var lock struct{ Key []byte }
		call("/v3/lock/lock", `{"name": "`+encoded([]byte("j"))+`"}`, &lock)
		if !strings.HasPrefix(string(lock.Key), "j/") {
			t.Errorf("the lock's key is %q", lock.Key)
		}
		call("/v3/lock/unlock", `{"key": "`+encoded(lock.Key)+`"}`, &lock)
		var won struct{ Leader json.RawMessage }
		election := `"name": "` + encoded([]byte("e")) + `"`
		call("/v3/election/campaign", "{"+election+`, "value": "`+encoded([]byte("one"))+`"}`, &won)
		observed := bufio.NewScanner(s.post(t, "/v3/election/observe", "{"+election+"}").Body)
		next := func() string {
			var m struct {
				Result struct{ Kv struct{ Value []byte } }
			}
			if !observed.Scan() {
				t.Fatalf("the stream has ended: %v", observed.Err())
			}
			if err := json.Unmarshal(observed.Bytes(), &m); err != nil {
				t.Fatalf("decode %s: %v", observed.Text(), err)
			}
			return string(m.Result.Kv.Value)
		}
		if v := next(); v != "one" {
			t.Errorf("the leader is %q", v)
		}
		var none struct{}
		call("/v3/election/proclaim", `{"leader": `+string(won.Leader)+`, "value": "`+encoded([]byte("two"))+`"}`, &none)
		if v := next(); v != "two" {
			t.Errorf("the leader proclaims %q", v)
		}
		var leader struct{ Kv struct{ Value []byte } }
		call("/v3/election/leader", "{"+election+"}", &leader)
		if string(leader.Kv.Value) != "two" {
			t.Errorf("the leader is %q", leader.Kv.Value)
		}
		call("/v3/election/resign", `{"leader": `+string(won.Leader)+"}", &none)
		if resp := s.post(t, "/v3/election/leader", "{"+election+"}"); resp.StatusCode != http.StatusInternalServerError {
			t.Errorf("without a leader: status %s, want 500", resp.Status)
		}
	})
}
