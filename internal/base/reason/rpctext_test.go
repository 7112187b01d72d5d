package reason

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
)

func TestLogger(t *testing.T) {
	const wrapped = "rpc error: code = Unavailable desc = "
	refused := errors.New(wrapped + `connection error: desc = "transport: Error while dialing: refused"`)
	var out strings.Builder
	l := PlainLogger(slog.NewTextHandler(&out, nil)).With("a", refused).WithGroup("g")
	l.Debug("not this")
	l.Info("ask: "+wrapped+"gone", "b", wrapped+wrapped+"twice", slog.Group("h", "c", refused), "d", errors.New("other"), "n", 1)
	_, got, _ := strings.Cut(out.String(), " ")
	if want := `level=INFO msg="ask: gone" a=refused g.b=twice g.h.c=refused g.d=other g.n=1` + "\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
