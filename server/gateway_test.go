package server_test

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"

	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

const (
	smallRequests = "--max-request-bytes=10000"
	jsonLimit     = "80000 bytes, which is 8 times --max-request-bytes"
	smallWatch    = `{"create_request":{"key":"Zm9v"}}`
)

// hugeWatch is larger than the buffers of a connection.
var hugeWatch = `{"create_request":{"key":"` + strings.Repeat("A", 13<<20) + `"}}`

// A message that the JSON API cannot take is refused with the reason, on streams as on other calls.
func TestJSONRefusals(t *testing.T) {
	address, ctx := nt.ServeNode(t, smallRequests), nt.Patient(t)
	large := hugeWatch[:100_000]
	for _, http2 := range []bool{false, true} {
		transport := &http.Transport{Protocols: new(http.Protocols)}
		transport.Protocols.SetHTTP1(!http2)
		transport.Protocols.SetUnencryptedHTTP2(http2)
		defer transport.CloseIdleConnections()
		post := func(path, body string) (int, string) {
			r := nt.Must[*http.Request](t)(http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+path, strings.NewReader(body)))
			resp := nt.Must[*http.Response](t)(transport.RoundTrip(r))
			defer resp.Body.Close()
			return resp.StatusCode, string(nt.Must[[]byte](t)(io.ReadAll(resp.Body)))
		}
		for _, c := range []struct{ path, body, says string }{
			{"/v3/watch", hugeWatch, jsonLimit}, {"/v3/lease/keepalive", large, jsonLimit}, {"/v3/kv/put", large, jsonLimit},
			{"/v3/watch", "nonsense", "invalid character"}, {"/v3/watch", smallWatch[:20], "unexpected EOF"},
			{"/v3/lease/keepalive", `{"ID":"x"}`, "invalid value"},
		} {
			if code, text := post(c.path, c.body); code != http.StatusBadRequest || !strings.Contains(text, c.says) {
				t.Errorf("%s, %.30s, HTTP/2 %v: %d %s; want %s", c.path, c.body, http2, code, text, c.says)
			}
		}
		if !http2 {
			continue // HTTP/1.1 stops reading the request when the response begins
		}
		if _, text := post("/v3/watch", smallWatch+large); !strings.Contains(text, jsonLimit) {
			t.Errorf("a large second message: %s", text)
		}
	}
}

// The client sends all of its message before it reads, as a browser does.
func TestWebSocketRefusals(t *testing.T) {
	address := nt.ServeNode(t, smallRequests)
	for _, c := range []struct {
		path, says string
		messages   []string
	}{
		{"/v3/watch", jsonLimit, []string{hugeWatch}},
		{"/v3/watch", jsonLimit, []string{smallWatch, hugeWatch}},
		{"/v3/lease/keepalive", jsonLimit, []string{hugeWatch}},
		{"/v3/watch", "invalid character", []string{smallWatch, "nonsense"}},
	} {
		conn, _, err := websocket.DefaultDialer.DialContext(nt.Patient(t), "ws://"+address+c.path, nil)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		_ = conn.NetConn().SetDeadline(time.Now().Add(nt.Patience))
		_ = conn.SetWriteDeadline(time.Now().Add(nt.Patience))
		for _, m := range c.messages {
			if err := conn.WriteMessage(websocket.TextMessage, []byte(m)); err != nil {
				t.Errorf("%s: %v", c.path, err)
			}
		}
		var last []byte
		for {
			_, m, err := conn.ReadMessage()
			if err != nil {
				if !websocket.IsCloseError(err, websocket.CloseAbnormalClosure) || !strings.Contains(string(last), c.says) {
					t.Errorf("%s ends with %s and %v; want %s", c.path, last, err, c.says)
				}
				break
			}
			last = m
		}
	}
}
