package datadir

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

const orderPatience = time.Minute

// giveOrder runs the command in the background, and returns when its order waits.
func giveOrder(t *testing.T, dataDir string) <-chan error {
	ended := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(t.Context(), orderPatience)
		defer cancel()
		ended <- Recover.Give(ctx, dataDir)
	}()
	synctest.Wait()
	return ended
}

func TestOrders(t *testing.T) {
	take := func(t *testing.T, dir string) {
		if TakeOrder(dir) != Recover || TakeOrder(dir) != NoOrder {
			t.Error("the order must be taken exactly once")
		}
	}
	answer := func(t *testing.T, dir string, refusal error) {
		if err := AnswerOrder(dir, refusal); err != nil {
			t.Error(err)
		}
	}
	for name, c := range map[string]struct {
		server func(t *testing.T, dir string)
		want   string // the start of the error
	}{
		"accepted":  {func(t *testing.T, dir string) { take(t, dir); answer(t, dir, nil) }, ""},
		"refused":   {func(t *testing.T, dir string) { take(t, dir); answer(t, dir, errors.New("b is newer\nask b")) }, "b is newer\nask b"},
		"no server": {func(*testing.T, string) {}, ErrNoServer.Error()},
		"no answer": {take, "the server took the order"},
		"answered at the last moment": {func(t *testing.T, dir string) {
			time.Sleep(orderPatience - time.Nanosecond)
			take(t, dir)
			answer(t, dir, nil)
		}, ""},
		"the answer is set aside with the data": {func(t *testing.T, dir string) {
			take(t, dir)
			answer(t, dir, nil)
			if err := os.Rename(filepath.Join(dir, "member"), filepath.Join(dir, "member.removed")); err != nil {
				t.Error(err)
			}
		}, ""},
		"a late answer to an earlier order": {func(t *testing.T, dir string) {
			answer(t, dir, errors.New("earlier"))
			time.Sleep(time.Second)
			take(t, dir)
			time.Sleep(time.Second)
			answer(t, dir, nil)
		}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				if err := os.Mkdir(filepath.Join(dir, "member"), 0o700); err != nil {
					t.Fatal(err)
				}
				ended := giveOrder(t, dir)
				c.server(t, dir)
				if err := <-ended; (err == nil) != (c.want == "") || err != nil && !strings.HasPrefix(err.Error(), c.want) {
					t.Errorf("got %v, want %q", err, c.want)
				}
				if left, err := filepath.Glob(filepath.Join(dir, "member*", "*")); err != nil || len(left) > 0 {
					t.Errorf("the files %v are left (error %v)", left, err)
				}
			})
		})
	}
}

func TestOrderWithoutData(t *testing.T) {
	dir := t.TempDir()
	if err := Recover.Give(t.Context(), dir); !errors.Is(err, ErrNoServer) {
		t.Errorf("got %v", err)
	}
	if made, err := os.ReadDir(dir); err != nil || len(made) > 0 {
		t.Errorf("the command made %v (error %v)", made, err)
	}
}

// An accepted order leaves its note, unless it was only a preview, or the operator cannot learn that it was accepted.
func TestObey(t *testing.T) {
	for _, c := range []struct {
		order        Order
		refusal      error
		unanswerable bool
		want         Order
		files        string
	}{
		{order: Accept, want: Accept, files: "recover.answer removed"},
		{order: RecoverWithLoss, want: RecoverWithLoss, files: "recover.answer recovering"},
		{order: Recover, refusal: errors.New("no"), files: "recover.answer"},
		{order: Accept | previewBit, files: "preview-v1.recover.answer"},
		{order: Accept, unanswerable: true},
		{order: Recover, unanswerable: true},
	} {
		name, text := c.order.file()
		d, list := withFiles(t, "d/member/"+name)
		assert.OK(t, os.WriteFile(orderPath(d.DataDir, name), []byte(text), 0o600))
		got := d.Obey(slog.New(slog.DiscardHandler), func(Order, bool) (string, error) {
			if c.unanswerable {
				assert.OK(t, os.Mkdir(orderPath(d.DataDir, answerName), 0o700))
			}
			return "", c.refusal
		})
		if files := strings.ReplaceAll(list(), "d/member/", ""); got != c.want || files != c.files {
			t.Errorf("%+v: got the order %d and the files %q", c, got, files)
		}
	}
}
