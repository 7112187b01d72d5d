package h2

import (
	"errors"
	"net/http"
	"sync"
	"testing"
)

// TestNoResponseAfterReset lets a handler answer at the earliest moment: while its request is being cancelled.
func TestNoResponseAfterReset(t *testing.T) {
	s := Share(nil, Options{})
	s.flushing = true // frames stay in s.outbox
	r := &exchange{s: s, stream: 1, body: sync.NewCond(&s.mu)}
	var err error
	r.cancel = func() { err = r.send(fieldsOf(http.StatusOK, nil), nil, true) }
	r.reset()
	if !errors.Is(err, errGone) || len(s.outbox) > 0 {
		t.Errorf("send returned %v and queued %d bytes, want errGone and none", err, len(s.outbox))
	}
}
