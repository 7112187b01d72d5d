package await

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestPoll(t *testing.T) {
	refused := errors.New("refused")
	for name, c := range map[string]struct {
		check func(ctx context.Context, waited time.Duration) error
		want  []error
		ends  time.Duration
	}{
		"success": {
			check: func(_ context.Context, waited time.Duration) error {
				if waited < time.Second {
					return refused
				}
				return nil
			},
			ends: time.Second,
		},
		"giving up": {
			check: func(context.Context, time.Duration) error { return GiveUp(refused) },
			want:  []error{refused},
		},
		"the last call hangs until the deadline": {
			check: func(ctx context.Context, waited time.Duration) error {
				if waited < time.Second {
					return refused
				}
				<-ctx.Done()
				return ctx.Err()
			},
			want: []error{refused, context.DeadlineExceeded},
			ends: Limit,
		},
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), Limit)
				defer cancel()
				start := time.Now()
				err := Poll(ctx, "the server", func(ctx context.Context) error { return c.check(ctx, time.Since(start)) })
				if c.want == nil && err != nil {
					t.Errorf("got %v, want no error", err)
				}
				for _, want := range c.want {
					if !errors.Is(err, want) {
						t.Errorf("got %v, want it to wrap %v", err, want)
					}
				}
				if waited := time.Since(start); waited < c.ends || waited > c.ends+c.ends/20 {
					t.Errorf("the wait took %v, want %v and at most a twentieth more", waited, c.ends)
				}
			})
		})
	}
}
