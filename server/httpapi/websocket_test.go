package httpapi

import (
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"
)

// TestWebSocketOrigins checks that only allowed origins, the server's own origin and non-browser clients may connect.
func TestWebSocketOrigins(t *testing.T) {
	for _, c := range []struct {
		cors   []string
		origin string
		want   int
	}{
		{[]string{"*"}, "http://b.test", http.StatusSwitchingProtocols},
		{nil, "http://b.test", http.StatusSwitchingProtocols},
		{[]string{"http://a.test"}, "http://a.test", http.StatusSwitchingProtocols},
		{[]string{"http://a.test"}, "", http.StatusSwitchingProtocols},
		{[]string{"http://a.test"}, "http://HOST", http.StatusSwitchingProtocols},
		{[]string{"http://a.test"}, "http://b.test", http.StatusForbidden},
		{[]string{"http://a.test"}, "null", http.StatusForbidden},
	} {
		front := httptest.NewServer(newServer(t, func(o *Options) { o.CORS = c.cors }).api.Client())
		host := strings.TrimPrefix(front.URL, "http://")
		header := http.Header{}
		if c.origin != "" {
			header.Set("Origin", strings.ReplaceAll(c.origin, "HOST", host))
		}
		conn, resp, err := websocket.DefaultDialer.DialContext(t.Context(), "ws://"+host+"/v3/watch", header)
		if resp == nil || resp.StatusCode != c.want {
			t.Errorf("%v, a page of %q: %v (%v), want %d", c.cors, c.origin, resp, err, c.want)
		}
		if err == nil {
			conn.Close()
		}
		front.Close()
	}
}

// TestWebSocketLines checks that each line becomes one message, however the writes are split.
func TestWebSocketLines(t *testing.T) {
	gateway := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for _, piece := range []string{"a", "b\nc", "\n\n", "d\ne\nf"} {
			w.Write([]byte(piece))
		}
		w.Write([]byte(r.Method + r.Header.Get("Authorization")))
	})
	front := httptest.NewServer(newServer(t, func(o *Options) { o.Gateway = gateway }).api.Client())
	defer front.Close()
	for _, header := range []http.Header{{"Sec-Websocket-Protocol": {"Bearer, t.1"}}, {"Sec-Websocket-Protocol": {"Bearer,t.1"}}, {"Cookie": {"token=t.1"}}} {
		conn, _, err := websocket.DefaultDialer.DialContext(t.Context(), "ws"+strings.TrimPrefix(front.URL, "http")+"/v3/x", header)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		for _, want := range []string{"ab", "c", "d", "e", "fPOSTBearer t.1"} {
			if _, message, err := conn.ReadMessage(); string(message) != want {
				t.Fatalf("%v: got %q (%v), want %q", header, message, err, want)
			}
		}
		if _, message, err := conn.ReadMessage(); err == nil {
			t.Errorf("%q after the end", message)
		}
	}
}

// TestWebSocketInvalidJSON checks that invalid JSON closes the connection of an open watch.
func TestWebSocketInvalidJSON(t *testing.T) {
	front := httptest.NewServer(newServer(t, nil).api.Client())
	defer front.Close()
	conn, _, err := websocket.DefaultDialer.DialContext(t.Context(), "ws"+strings.TrimPrefix(front.URL, "http")+"/v3/watch", nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for _, message := range []string{`{"create_request":{"key":"Zm9v"}}`, "nonsense"} {
		if err := conn.WriteMessage(websocket.TextMessage, []byte(message)); err != nil {
			t.Fatal(err)
		}
	}
	conn.SetReadDeadline(time.Now().Add(5 * time.Second))
	for err == nil {
		_, _, err = conn.ReadMessage()
	}
	if late, ok := errors.AsType[net.Error](err); ok && late.Timeout() {
		t.Error("the connection is still open")
	}
}
