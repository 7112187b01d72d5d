package httpapi

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/gorilla/websocket"
)

// webSockets serves the gateway's streams over WebSockets, as etcd does. Browsers have no other way to stream requests. The client's
// messages form the request body. Each JSON line of the response becomes a text message. When the response ends, the connection is
// closed without a WebSocket close message.
func (a *API) webSockets(gateway http.Handler) http.Handler {
	upgrader := websocket.Upgrader{CheckOrigin: a.mayConnect}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !websocket.IsWebSocketUpgrade(r) {
			gateway.ServeHTTP(w, r)
			return
		}
		token, found := bearer(r)
		answer := http.Header{}
		if found {
			answer.Set("Sec-WebSocket-Protocol", "Bearer")
		}
		conn, err := upgrader.Upgrade(w, r, answer)
		if err != nil {
			return // Upgrade has already sent the error
		}
		defer conn.Close()
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		body, messages := io.Pipe()
		defer body.Close()
		gone := make(chan struct{})
		go func() {
			defer close(gone)
			messages.CloseWithError(copyMessages(messages, conn))
			cancel()
			discardMessages(conn)
		}()
		call := r.Clone(ctx)
		call.Method, call.Body, call.ContentLength = http.MethodPost, body, -1
		if token != "" {
			call.Header.Set("Authorization", "Bearer "+token)
		}
		lines := &lineWriter{conn: conn, header: http.Header{}, failed: cancel}
		gateway.ServeHTTP(lines, call)
		lines.send(lines.rest)
		body.Close()
		linger(conn, gone)
	})
}

// lingerTime bounds the wait for a client to read the last message.
const lingerTime = 5 * time.Second

// linger tells the client that no more messages follow, and waits until the client has gone. Closing a connection with unread data
// would reset it. A client that is still sending a refused message would then never see the reason.
func linger(conn *websocket.Conn, gone <-chan struct{}) {
	half, ok := conn.NetConn().(interface{ CloseWrite() error })
	if !ok || half.CloseWrite() != nil {
		return
	}
	select {
	case <-gone:
	case <-time.After(lingerTime):
	}
}

// discardMessages reads until the connection ends.
func discardMessages(conn *websocket.Conn) { _, _ = io.Copy(io.Discard, conn.NetConn()) }

// mayConnect reports whether the request's origin may open a WebSocket. The rule is the same as for ordinary requests (CORS).
// For WebSockets, browsers leave this check to the server.
func (a *API) mayConnect(r *http.Request) bool {
	origin := r.Header.Get("Origin")
	if origin == "" || allows(a.o.CORS, origin) {
		return true
	}
	u, err := url.Parse(origin)
	return err == nil && strings.EqualFold(u.Host, r.Host)
}

// bearer returns the auth token of a WebSocket request. Browsers cannot set the Authorization header on such a request.
// So the token comes from the cookie "token", or else from the header "Sec-WebSocket-Protocol: Bearer, TOKEN".
// The second result reports whether that header starts with "Bearer".
func bearer(r *http.Request) (token string, found bool) {
	if cookie, err := r.Cookie("token"); err == nil {
		token = cookie.Value
	}
	rest, found := strings.CutPrefix(r.Header.Get("Sec-WebSocket-Protocol"), "Bearer")
	if listed := strings.Trim(rest, ", "); found && token == "" {
		token = listed
	}
	return token, found
}

// copyMessages copies the client's messages to w until the client disconnects. It separates the JSON messages with newlines.
func copyMessages(w io.Writer, conn *websocket.Conn) error {
	for {
		_, message, err := conn.NextReader()
		if err != nil {
			return io.EOF // the reason does not matter to the gateway
		}
		if _, err := io.Copy(w, io.MultiReader(message, strings.NewReader("\n"))); err != nil {
			return err
		}
	}
}

// lineWriter is an http.ResponseWriter that sends each line as a WebSocket message.
type lineWriter struct {
	conn   *websocket.Conn
	header http.Header
	rest   []byte // an incomplete line, without its newline yet
	failed func() // cancels the request; called when a message cannot be sent
}

func (l *lineWriter) Header() http.Header { return l.header }
func (l *lineWriter) WriteHeader(int)     {}

// Flush has nothing to do, but without it the gateway refuses to stream.
func (l *lineWriter) Flush() {}

// Write sends each complete line. It never returns an error. If it did, the gateway would log an error for each client that disconnects.
func (l *lineWriter) Write(p []byte) (int, error) {
	size := len(p)
	for {
		end := bytes.IndexByte(p, '\n')
		if end < 0 {
			l.rest = append(l.rest, p...)
			return size, nil
		}
		line := p[:end]
		if len(l.rest) > 0 {
			line = append(l.rest, line...)
			l.rest = nil
		}
		l.send(line)
		p = p[end+1:]
	}
}

func (l *lineWriter) send(line []byte) {
	if len(line) > 0 && l.conn.WriteMessage(websocket.TextMessage, line) != nil {
		l.failed()
	}
}
