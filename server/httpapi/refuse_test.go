package httpapi

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/await"
)

const createWatch = `{"create_request":{"key":"Zm9v"}}`

// postWatch begins a POST to /v3/watch over HTTP/1.1. It sends one message, waits for the response, and then sends the rest.
// A length of -1 makes the body chunked. The body does not end before the test does.
func postWatch(t *testing.T, url string, length int64, rest string) *http.Response {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	t.Cleanup(cancel)
	body, messages := io.Pipe()
	context.AfterFunc(ctx, func() { messages.CloseWithError(ctx.Err()) })
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url+"/v3/watch", io.MultiReader(strings.NewReader(createWatch), body))
	if err != nil {
		t.Fatal(err)
	}
	req.ContentLength = length
	client := http.Client{Transport: &http.Transport{WriteBufferSize: 1}} // send each part at once
	resp, err := client.Do(req)
	if err != nil {
		t.Fatalf("the first message has no answer: %v", err)
	}
	go io.WriteString(messages, rest)
	return resp
}

func TestOversizedSecondMessage(t *testing.T) {
	for name, length := range map[string]int64{"chunked": -1, "short length": 100 << 10, "long length": 13 << 20} {
		t.Run(name, func(t *testing.T) {
			web := httptest.NewServer(newServer(t, nil).api.Client())
			t.Cleanup(web.Close)
			resp := postWatch(t, web.URL, length, `{"create_request":{"key":"`+strings.Repeat("A", 50<<10))
			defer resp.Body.Close()
			for lines := bufio.NewScanner(resp.Body); !strings.Contains(lines.Text(), "8192 bytes, which is 8 times --max-request-bytes"); {
				if !lines.Scan() {
					t.Fatalf("the response ends without a refusal: %v", lines.Err())
				}
			}
		})
	}
}

// A watch goes on after a malformed message. It must still end when its client has gone.
func TestClientLeavesAfterMalformedMessage(t *testing.T) {
	api, ended := newServer(t, nil).api.Client(), make(chan struct{})
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer close(ended)
		api.ServeHTTP(w, r)
	}))
	conn, err := net.Dial("tcp", web.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(20 * time.Second))
	fmt.Fprintf(conn, "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100000\r\n\r\n%s]", createWatch)
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		t.Fatal(err)
	}
	lines := bufio.NewScanner(resp.Body)
	for range 2 { // the store then has no more to say, so no failed write can end the watch
		if !lines.Scan() {
			t.Fatalf("the watch has ended: %v", lines.Err())
		}
	}
	conn.Close()
	await.Value(t, "the watch to end after its client has left", ended)
	web.Close()
}
