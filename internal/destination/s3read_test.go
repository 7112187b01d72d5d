package destination

import (
	"errors"
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// paced is an endless download with so many bytes a second.
type paced int

func (rate paced) Read(p []byte) (int, error) {
	n := min(len(p), int(rate))
	time.Sleep(time.Duration(n) * time.Second / time.Duration(rate))
	return n, nil
}

func TestTrickleOfSnapshotEnds(t *testing.T) {
	const seconds = 900
	for rate, want := range map[paced]error{1: ErrStalled, 1000: ErrStalled, MinRate / 2: ErrStalled, MinRate: nil} {
		simtime.Test(t, func(t *testing.T) {
			s := fakeBucket(t, S3Options{}, replies(func(*http.Request) (int, io.Reader) {
				return 200, io.LimitReader(rate, seconds*int64(rate))
			}))
			if err := s.fetch(WithPatience(t.Context()), "a.db", io.Discard); !errors.Is(err, want) {
				t.Errorf("%d bytes a second: got %v, want %v", rate, err, want)
			}
		})
	}
}
