package destination

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// flakyPages is a bucket with one name on each page.
type flakyPages struct {
	names []string
	// After each run of so many good pages, one fails as often as minio asks for it.
	run int
	// fail returns the status of a bad page.
	fail func() int
	// stubborn makes it ignore start-after.
	stubborn bool
	requests int
}

func (b *flakyPages) answer(r *http.Request) (int, string) {
	if b.requests++; (b.requests-1)%(b.run+tries) >= b.run {
		return b.fail(), ""
	}
	query := r.URL.Query()
	i, err := strconv.Atoi(query.Get("continuation-token"))
	if err != nil {
		i = slices.IndexFunc(b.names, func(name string) bool { return b.stubborn || name > query.Get("start-after") })
	}
	switch i {
	case -1:
		return 200, "<ListBucketResult/>"
	case len(b.names) - 1:
		return 200, page(b.names[i], "")
	}
	return 200, page(b.names[i], strconv.Itoa(i+1))
}

// scan returns the names of a listing without patience, like a server's.
func (b *flakyPages) scan(t *testing.T, skips map[string]string) (got []string) {
	t.Helper()
	assert.OK(t, fakeBucket(t, S3Options{}, answers(b.answer)).ScanObjects(t.Context(), "c/", func() func(string, int64) string {
		got = nil
		return func(name string, _ int64) string {
			got = append(got, name)
			return skips[name]
		}
	}))
	return got
}

func TestFlakyListingGoesOn(t *testing.T) {
	var names []string
	for i := range 100 {
		names = append(names, fmt.Sprintf("c/%02d", i))
	}
	// The first failure comes before, at and after the skip.
	for run, status := range map[int]int{2: 503, 5: 500, 6: 429, 30: 503} {
		simtime.Test(t, func(t *testing.T) {
			b := &flakyPages{names: names, run: run, fail: func() int { return status }}
			if got := b.scan(t, map[string]string{"c/04": "c/09"}); !slices.Equal(got, slices.Concat(names[:5], names[10:])) {
				t.Errorf("a failure after every %d pages: got %q", run, got)
			}
		})
	}
}

func TestResumedListingMissesNothing(t *testing.T) {
	sorted, unsorted := []string{"c/1", "c/2", "c/3", "c/4", "c/5"}, []string{"c/3", "c/2", "c/4", "c/1", "c/5"}
	for name, c := range map[string]struct {
		before, after []string
		stubborn      bool
	}{
		"merged in the middle": {before: sorted, after: []string{"c/1-4", "c/5"}},
		"merged at the end":    {before: sorted, after: []string{"c/1-5"}},
		"no order":             {before: unsorted, after: unsorted},
		"no start-after":       {before: sorted, after: sorted, stubborn: true},
	} {
		simtime.Test(t, func(t *testing.T) {
			b := &flakyPages{names: c.before, run: 3, stubborn: c.stubborn}
			b.fail = func() int {
				if b.requests == b.run+tries {
					b.names, b.run = c.after, 100
				}
				return 503
			}
			if got := b.scan(t, nil); !slices.Equal(got, c.after) {
				t.Errorf("%s: got %q, want %q", name, got, c.after)
			}
		})
	}
}

func TestIgnoredSkipRepeatsNoName(t *testing.T) {
	b := &flakyPages{names: []string{"c/1", "c/2", "c/3", "c/4"}, run: 100, stubborn: true}
	if got := b.scan(t, map[string]string{"c/2": "c/3"}); !slices.Equal(got, []string{"c/1", "c/2", "c/4"}) {
		t.Errorf("got %q", got)
	}
}
