package migrate

import (
	"errors"
	"fmt"
	"testing"
)

// A store that has the source's keys must not pass if it never had the source's values.
func TestCheckOtherValues(t *testing.T) {
	a, b, c := put{3, 3, "/a", "a"}, put{4, 4, "/b", "b"}, put{8, 5, "/c", "c"}
	source := storeFile(t, 8, 8, a, b, c)
	for name, s := range map[string]struct {
		compact, current int64
		puts             []put
		err              error
		want             string // Equal, Changed, Different and Unknown
	}{
		"same revisions":            {-1, 8, []put{{3, 3, "/a", "x"}, {4, 4, "/b", "x"}, {8, 8, "/c", "x"}}, ErrDiffers, "0 0 [/a /b /c] []"},
		"same revisions, compacted": {8, 8, []put{{3, 3, "/a", "x"}, {4, 4, "/b", "x"}, {8, 5, "/c", "x"}}, ErrDiffers, "0 0 [/a /b /c] []"},
		"own revisions":             {-1, 4, []put{{2, 2, "/a", "x"}, {3, 3, "/b", "x"}, {4, 4, "/c", "x"}}, ErrDiffers, "0 0 [/a /b /c] []"},
		"own revisions, one value":  {-1, 4, []put{{2, 2, "/a", "a"}, {3, 3, "/b", "b"}, {4, 4, "/c", "x"}}, ErrDiffers, "2 0 [/c] []"},
		"an earlier state":          {6, 6, []put{a, b, {6, 5, "/c", "old"}}, ErrDiffers, "2 0 [/c] []"},
		"another generation":        {11, 11, []put{a, b, {10, 2, "/c", "x"}}, ErrDiffers, "2 0 [/c] []"},

		"own revisions, perhaps created again": {7, 7, []put{{2, 2, "/a", "a"}, {3, 3, "/b", "b"}, {7, 7, "/c", "x"}}, ErrInconclusive, "2 0 [] [/c]"},
		"own revisions, no value is left":      {7, 7, []put{{5, 2, "/a", "x"}, {6, 3, "/b", "x"}, {7, 4, "/c", "x"}}, ErrInconclusive, "0 0 [] [/a /b /c]"},

		"own revisions, overwritten":               {-1, 5, []put{{2, 2, "/c", "c"}, {3, 3, "/a", "a"}, {4, 4, "/b", "b"}, {5, 2, "/c", "x"}}, nil, "3 0 [] []"},
		"own revisions, overwritten and compacted": {5, 5, []put{{2, 2, "/a", "a"}, {3, 3, "/b", "b"}, {5, 4, "/c", "x"}}, nil, "2 1 [] []"},
		"merged over an old value":                 {-1, 5, []put{{2, 2, "/c", "old"}, {3, 3, "/a", "a"}, {4, 4, "/b", "b"}, {5, 2, "/c", "c"}}, nil, "3 0 [] []"},
		"all overwritten and compacted":            {11, 11, []put{{9, 3, "/a", "x"}, {10, 4, "/b", "x"}, {11, 5, "/c", "x"}}, nil, "0 3 [] []"},
	} {
		to := storeFile(t, s.compact, s.current, s.puts...)
		got, err := Check(t.Context(), Options{From: Place{Kind: Snapshot, Where: source}, To: Place{Kind: Snapshot, Where: to}, Logger: quiet()})
		if text := fmt.Sprint(got.Equal, got.Changed, got.Different, got.Unknown); !errors.Is(err, s.err) || text != s.want {
			t.Errorf("%s: got %s, %v; want %s, %v", name, text, err, s.want, s.err)
		}
	}
}
