package ship

import (
	"context"
	"testing"
	"time"
)

// A store must not go on without uploads, and look well.
func TestPanicOfTheUploaderEndsRun(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(false)
		s.churn(1, 0)
		source := s.source
		source.InCharge = func() bool { return true }
		source.Compare = func(context.Context) error { panic("a fault") }
		faulty := New(s.Shipper.opts, s.logger)
		faulty.Attach(source)
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		defer func() {
			if got := recover(); got != "a fault" || ctx.Err() != nil {
				t.Errorf("got the panic %v and the context's error %v; want the panic while the store runs", got, ctx.Err())
			}
		}()
		_ = faulty.Run(ctx)
	})
}
