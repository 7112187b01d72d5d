package simbucket

import (
	"cmp"
	"maps"
	"net/http"
	"strconv"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// Fault is what goes wrong with one request. The client repeats most requests, so a call fails only after several faults in a row.
type Fault string

// The faults.
const (
	None       Fault = ""
	Fail       Fault = "fail"        // no effect; the answer is 503
	Hang       Fault = "hang"        // no effect; no answer until the client gives up, or the connection breaks after HangFor
	LoseAnswer Fault = "lose-answer" // the request takes effect, and then the connection breaks
	CutBody    Fault = "cut-body"    // like LoseAnswer, but after half of the answer's body, if it has one
	Late       Fault = "late"        // the connection breaks, and the request takes effect after LateBy
)

// Faults lists all faults but None.
var Faults = []Fault{Fail, Hang, LoseAnswer, CutBody, Late}

// The durations of Hang and Late.
const (
	HangFor = 3 * time.Minute
	LateBy  = 8 * time.Second
)

// OnRequest sets the function that chooses the fault of each request, once its body has arrived. For a listing, object is the prefix.
// The function is called concurrently and without a lock, and may sleep. Nil ends the faults.
func (b *Bucket) OnRequest(choose func(kind Kind, object string) Fault) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.onRequest = choose
}

func (b *Bucket) faultOf(r *request) Fault {
	b.mu.Lock()
	choose := b.onRequest
	b.mu.Unlock()
	if choose == nil {
		return None
	}
	return choose(r.kind(), cmp.Or(r.object, r.query.Get("prefix")))
}

// ServeHTTP implements http.Handler.
func (b *Bucket) ServeHTTP(w http.ResponseWriter, raw *http.Request) {
	r, err := readRequest(raw)
	if err != nil {
		refusal(http.StatusBadRequest, "IncompleteBody").send(w)
		return
	}
	switch b.faultOf(r) {
	case None:
		b.apply(r).send(w)
		return
	case Fail:
		refusal(http.StatusServiceUnavailable, "SlowDown").send(w)
		return
	case Hang:
		wait.Sleep(raw.Context(), HangFor)
	case LoseAnswer:
		b.apply(r)
	case CutBody:
		if a := b.apply(r); len(a.body) > 0 {
			a.sendFirst(w, len(a.body)/2)
			_ = http.NewResponseController(w).Flush() // the client may have left
		}
	case Late:
		time.AfterFunc(LateBy, func() { b.apply(r) })
	}
	panic(http.ErrAbortHandler) // the HTTP server closes the connection, and logs nothing
}

func (a answer) send(w http.ResponseWriter) { a.sendFirst(w, len(a.body)) }

// sendFirst announces the whole body, and sends n bytes of it.
func (a answer) sendFirst(w http.ResponseWriter, n int) {
	maps.Copy(w.Header(), a.header)
	w.Header().Set("Content-Length", strconv.Itoa(len(a.body)))
	w.WriteHeader(cmp.Or(a.status, http.StatusOK))
	_, _ = w.Write(a.body[:n]) // the client may have left
}
