package httpapi

import (
	"net/http"
	"sync"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"

	"github.com/keelson-io/keelson/internal/node/budget"
)

// relayed keeps the gateway's large answers in the budget until their HTTP clients have them. Otherwise an answer would leave the
// budget when the gateway has read it, and all JSON clients would count as one connection.
func (a *API) relayed(gateway http.Handler) http.Handler {
	if a.o.Answers == nil {
		return gateway
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if path := r.URL.Path; path != "/v3/kv/range" && path != "/v3/kv/txn" && path != "/v3/kv/deleterange" {
			gateway.ServeHTTP(w, r)
			return
		}
		relay := &relayWriter{ResponseWriter: w}
		var token string
		relay.client, token = a.o.Answers.Relay(r.RemoteAddr, relay.cut)
		defer relay.end()
		r = r.Clone(r.Context())
		r.Header.Set(runtime.MetadataHeaderPrefix+budget.RelayKey, token)
		gateway.ServeHTTP(relay, r)
	})
}

// relayWriter reports the progress of a response to the budget.
type relayWriter struct {
	http.ResponseWriter
	client *budget.Client

	mu    sync.Mutex
	ended bool // the connection may have gone on to another request
}

func (w *relayWriter) Write(p []byte) (int, error) { return w.client.Write(w.ResponseWriter, p) }

// Unwrap serves http.ResponseController.
func (w *relayWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// cut makes the writes of the response fail.
func (w *relayWriter) cut() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.ended {
		_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now())
	}
}

func (w *relayWriter) end() {
	w.client.Close()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ended = true
}
