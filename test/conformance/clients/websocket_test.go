package clients

import (
	"encoding/json"
	"errors"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/gorilla/websocket"
)

// header matches response headers, which differ between servers.
var header = regexp.MustCompile(`"header":\{[^}]*\},?`)

// TestWebSocket uses the gateway's streams over WebSockets.
func TestWebSocket(t *testing.T) {
	each(t, func(t *testing.T, s *server) {
		put(t, s, `{"key":"aw==","value":"djE="}`)
		for _, c := range []struct {
			name, path     string
			send, want     []string
			kind, protocol string
			ends           bool
		}{
			{name: "a watch", path: "/v3/watch", send: []string{`{"create_request":{"key":"aw==","start_revision":1}}`},
				want: []string{`{"result":{"created":true}}`, `{"result":{"events":[{"kv":{"key":"aw==","create_revision":"2","mod_revision":"2","version":"1","value":"djE="}}]}}`}},
			{name: "two requests in a message, one in two", path: "/v3beta/watch", send: []string{`{"create_request":{"key":"eg=="}} {"create_request":{"key":"eQ=="}}`, `{"cancel_request":`, `{"watch_id":1}}`},
				want: []string{`{"result":{"created":true}}`, `{"result":{"watch_id":"1","created":true}}`, `{"result":{"watch_id":"1","canceled":true}}`}},
			{name: "keep-alive of no lease", path: "/v3/lease/keepalive", send: []string{`{"ID":77}`, `{"ID":78}`},
				want: []string{`{"result":{"ID":"77"}}`, `{"result":{"ID":"78"}}`}},
			{name: "no JSON", path: "/v3/kv/range", send: []string{`{"key":}`},
				want: []string{`{"code":3,"message":"invalid character '}' looking for beginning of value"}`}, ends: true},
			{name: "a token", path: "/v3/watch", protocol: "Bearer, a.token", send: []string{`{"create_request":{"key":"eg=="}}`},
				want: []string{`{"result":{"created":true}}`}},
		} {
			t.Run(c.name, func(t *testing.T) {
				ask := http.Header{"Origin": {"http://elsewhere.example"}}
				if c.protocol != "" {
					ask.Set("Sec-WebSocket-Protocol", c.protocol)
				}
				conn, resp, err := websocket.DefaultDialer.DialContext(t.Context(), "ws://"+s.plain+c.path, ask)
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				if chosen := resp.Header.Get("Sec-WebSocket-Protocol"); (chosen == "Bearer") != (c.protocol != "") {
					t.Errorf("chose the protocol %q", chosen)
				}
				for _, text := range c.send {
					if err := conn.WriteMessage(websocket.TextMessage, []byte(text)); err != nil {
						t.Fatal(err)
					}
				}
				for _, want := range c.want {
					kind, message, err := conn.ReadMessage()
					// Compare without the header and without the spaces after commas. Those spaces vary between builds.
					if got := header.ReplaceAllString(strings.ReplaceAll(string(message), `, "`, `,"`), ""); kind != websocket.TextMessage || got != want {
						t.Fatalf("got %s (%v), want %s", got, err, want)
					}
				}
				if c.ends {
					if _, message, err := conn.ReadMessage(); err == nil {
						t.Errorf("got %s, want the end of the stream", message)
					}
					return
				}
				// The server answers a close message with a close message.
				conn.WriteMessage(websocket.CloseMessage, websocket.FormatCloseMessage(websocket.CloseNormalClosure, ""))
				var closed *websocket.CloseError
				if _, message, err := conn.ReadMessage(); !errors.As(err, &closed) || closed.Code != websocket.CloseNormalClosure {
					t.Errorf("got %s (%v) after a close message", message, err)
				}
			})
		}
	})
}

// TestWebSocketLargeMessages receives an event that is larger than any buffer.
func TestWebSocketLargeMessages(t *testing.T) {
	each(t, func(t *testing.T, s *server) {
		conn, _, err := websocket.DefaultDialer.DialContext(t.Context(), "ws://"+s.plain+"/v3/watch", nil)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		conn.WriteMessage(websocket.TextMessage, []byte(`{"create_request":{"key":"aw=="}}`))
		if _, _, err := conn.ReadMessage(); err != nil {
			t.Fatal(err)
		}
		value := strings.Repeat("eHh4", 300_000)
		put(t, s, `{"key":"aw==","value":"`+value+`"}`)
		var got struct {
			Result struct {
				Events []struct{ Kv struct{ Value string } }
			}
		}
		if _, message, err := conn.ReadMessage(); err != nil || json.Unmarshal(message, &got) != nil {
			t.Fatalf("read %d bytes, error %v; want a JSON message", len(message), err)
		}
		if e := got.Result.Events; len(e) != 1 || e[0].Kv.Value != value {
			t.Errorf("got %d events, want one with the large value", len(e))
		}
	})
}

// put writes a key through the JSON gateway.
func put(t *testing.T, s *server, body string) {
	t.Helper()
	resp, err := http.Post("http://"+s.plain+"/v3/kv/put", "application/json", strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		t.Fatal(resp.Status)
	}
}
