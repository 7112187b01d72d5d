package store_test

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/gorilla/websocket"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/test/kit/assert"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// A JSON client whose certificate has a common name logs in with a password, as Patroni does. The name itself gives no permission.
func TestJSONWithNamedCertificate(t *testing.T) {
	file, config := nt.CertificateOf(t, "root")
	plain, address := nt.FreeURL(t), ports.Address(t)
	serveWithTranscript(t, "--listen-client-urls="+plain+",https://"+address,
		"--cert-file="+file, "--key-file="+file, "--trusted-ca-file="+file, "--client-cert-auth")
	nt.Users(t, plain, "a")
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	// post returns the status, and the first message of the response.
	post := func(path, body string, header http.Header) (status int, first map[string]any) {
		r := nt.Must[*http.Request](t)(http.NewRequestWithContext(nt.Patient(t), http.MethodPost, "https://"+address+path, strings.NewReader(body)))
		r.Header = header
		resp := nt.Must[*http.Response](t)(client.Do(r))
		defer resp.Body.Close()
		if err := json.NewDecoder(resp.Body).Decode(&first); err != nil {
			t.Fatalf("%s has the status %d, and no JSON: %v", path, resp.StatusCode, err)
		}
		return resp.StatusCode, first
	}
	encode := func(s string) string { return base64.StdEncoding.EncodeToString([]byte(s)) }
	key, watch := `{"key":"`+encode("a/k")+`"}`, `{"create_request":{"key":"`+encode("a/k")+`"}}`

	_, login := post("/v3beta/auth/authenticate", `{"name":"a","password":"a"}`, http.Header{})
	token, _ := login["token"].(string)
	with := http.Header{"Authorization": {token}}
	for _, c := range []struct {
		path, body string
		header     http.Header
		status     int
		want       string
	}{
		{"/v3/cluster/member/list", "{}", with, 200, "members:"},
		{"/v3/kv/put", key, with, 200, "revision:2"},
		{"/v3/kv/range", key, http.Header{"Grpc-Metadata-Token": {token}}, 200, "count:1"},
		{"/v3/lease/grant", `{"ID":7,"TTL":600}`, with, 200, "TTL:600"},
		{"/v3/lease/keepalive", `{"ID":7}`, with, 200, "TTL:600"},
		{"/v3/lock/lock", `{"name":"` + encode("a/lock") + `","lease":7}`, with, 200, "key:" + encode("a/lock/7")},
		{"/v3/watch", watch, with, 200, "created:true"},
		{"/v3/auth/user/list", "{}", with, 403, "permission denied"},
		{"/v3/kv/range", key, http.Header{"Authorization": {"wrong"}}, 401, "invalid auth token"},
		{"/v3/auth/authenticate", `{"name":"root"}`, http.Header{}, 400, "authentication failed"},
		{"/v3/kv/range", key, http.Header{}, 400, "CommonName of client"},
		{"/v3/lease/keepalive", `{"ID":7}`, http.Header{"Authorization": {""}}, 400, "CommonName of client"},
	} {
		if status, got := post(c.path, c.body, c.header); status != c.status || !strings.Contains(fmt.Sprint(got), c.want) || strings.Contains(fmt.Sprint(got), "canceled") {
			t.Errorf("%s with %v: got %d and %v, want %d and %q", c.path, c.header, status, got, c.status, c.want)
		}
	}

	// Patroni lists the members first, and logs in only after exactly this error.
	_, refusal := post("/v3/cluster/member/list", "{}", http.Header{})
	assert.Equal[any](t, refusal["error"], rpctypes.ErrUserEmpty.Error())
	assert.Equal[any](t, refusal["message"], rpctypes.ErrUserEmpty.Error())

	dialer := websocket.Dialer{TLSClientConfig: config}
	for _, header := range []http.Header{with, {"Cookie": {"token=" + token}}, {"Sec-WebSocket-Protocol": {"Bearer, " + token}}} {
		conn, _, err := dialer.DialContext(nt.Patient(t), "wss://"+address+"/v3/watch", header)
		assert.OK(t, err)
		assert.OK(t, conn.WriteMessage(websocket.TextMessage, []byte(watch)))
		if _, got, err := conn.ReadMessage(); err != nil || !strings.Contains(string(got), "created") || strings.Contains(string(got), "canceled") {
			t.Errorf("a WebSocket with %v: got %s and the error %v", header, got, err)
		}
		conn.Close()
	}
	if _, resp, _ := dialer.DialContext(nt.Patient(t), "wss://"+address+"/v3/watch", nil); resp == nil || resp.StatusCode != 400 {
		t.Errorf("a WebSocket without a token: got %v, want the status 400", resp)
	}
}
