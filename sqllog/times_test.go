package sqllog

import (
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// board is a server whose clock has no battery.
type board struct {
	*retainingServer
	offset time.Duration
	// marked is a true time, and revision was current then.
	marked   time.Time
	revision int64
}

func startBoard(t *testing.T) *board {
	b := new(board)
	b.retainingServer = startRetaining(t, memory.NewDatabase(), func(o *Options) { o.Now = func() time.Time { return time.Now().Add(b.offset) } })
	return b
}

// play runs the steps of a story, a second apart. A duration is a pause.
func (b *board) play(story string) {
	for step := range strings.FieldsSeq(story) {
		switch time.Sleep(time.Second); step {
		case "put":
			b.must(put("k", "v"))
		case "barriers":
			for range minWindow {
				b.must(&mvcc.Barrier{})
			}
		case "MARK":
			b.marked, b.revision = time.Now(), b.Index().Rev
		case "1970":
			b.offset = time.Until(time.Unix(20, 0))
		case "behind":
			b.offset = -30 * time.Minute
		case "ahead":
			b.offset = 30 * time.Minute
		case "set":
			b.offset = 0
		case "boot":
			b.restart()
		default:
			pause, err := time.ParseDuration(step)
			if err != nil {
				b.t.Fatal(err)
			}
			time.Sleep(pause)
		}
	}
}

// A time gives the right revision, or a refusal that names the candidates.
func TestRevisionAtWithAWrongClock(t *testing.T) {
	for story, candidates := range map[string]string{
		"put MARK put 1970 boot put set put":                     "",
		"put MARK put 1970 boot put":                             "",
		"put 72h MARK 72h put 1970 boot put set put":             "",
		"put 1970 boot put set put MARK put":                     "",
		"put MARK 1970 boot barriers set put":                    "",
		"put MARK put 1h behind boot put set put":                "",
		"put behind boot put set put MARK put":                   "",
		"put MARK put behind boot put set put":                   "2 to 4",
		"put MARK put behind boot put set":                       "2 to 4",
		"put 72h MARK put behind boot put set put":               "2 to 4",
		"put 1970 boot put MARK put set put boot":                "2 to 4",
		"put behind boot put MARK put set put boot":              "2 to 4",
		"put 1h behind boot put MARK put set put":                "2 to 4",
		"put 1h behind boot put MARK put set":                    "2 to 4",
		"1970 boot put MARK put set put boot":                    "1 to 3",
		"put ahead put MARK set put 1h":                          "2 to 4",
		"put barriers MARK put behind boot barriers put set put": "2 to 4",
	} {
		t.Run(story, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				b := startBoard(t)
				defer func() { b.stop() }()
				b.play(story)
				for range 2 { // the second search may skip a part of the log
					rev, _, err := b.RevisionAt(t.Context(), b.extent(), b.marked.UnixMilli())
					if candidates == "" && (err != nil || rev != b.revision) {
						t.Errorf("got %d, %v, want %d", rev, err, b.revision)
					} else if candidates != "" && (err == nil || !strings.Contains(err.Error(), candidates)) {
						t.Errorf("got %d, %v, want the candidates %s", rev, err, candidates)
					}
				}
			})
		})
	}
}

// The board is up for two hours at a time, and keeps a day of history.
func TestRetentionOnABoard(t *testing.T) {
	for _, boot := range []string{"1970 boot put set", "1970 boot put", "behind boot put set"} {
		t.Run(boot, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				b := startBoard(t)
				defer func() { b.stop() }()
				var revisions []int64
				for range 24 {
					b.play(boot + strings.Repeat(" 30m put", 4))
					revisions = append(revisions, b.Index().Rev)
				}
				b.must(&pb.CompactionRequest{Revision: b.Index().Rev})
				b.play("boot")
				b.prune()
				if from := b.extent().Complete; from < revisions[9] || from > revisions[11]+1 {
					t.Errorf("the history begins at revision %d, want about %d", from, revisions[11])
				}
			})
		})
	}
}
