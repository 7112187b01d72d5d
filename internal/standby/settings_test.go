package standby

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
)

func TestSettingsOnTheCommandLine(t *testing.T) {
	for line, text := range map[string]string{
		"--name a": "",
		"--grpc-keepalive-min-time 1s --experimental-watch-progress-notify-interval=5s": "keepalive_min_time_ms: 1000 progress_interval_ms: 5000",
		"-grpc-keepalive-min-time=0 --watch-progress-notify-interval=0":                 "keepalive_min_time_ms: 300000",
		"--auto-compaction-retention=0":                                                 "compaction_period_ms: 0 compaction_revisions: 0",
		"--auto-compaction-retention=5m --auto-compaction-retention 2":                  "compaction_period_ms: 7200000 compaction_revisions: 0",
		"--auto-compaction-mode periodic --auto-compaction-retention 5m":                "compaction_period_ms: 300000 compaction_revisions: 0",
		"--auto-compaction-mode revision --auto-compaction-retention 99999999":          "compaction_period_ms: 0 compaction_revisions: 99999999",
		"--config-file etcd.yaml --auto-compaction-retention=1":                         "",
		"--auto-compaction-retention":                                                   "",
	} {
		want := new(standbypb.Settings)
		if err := prototext.Unmarshal([]byte(text), want); err != nil {
			t.Fatal(err)
		}
		if got := parseCommandLine(strings.Fields("etcd " + line)).settings(); !proto.Equal(got, want) {
			t.Errorf("%s: got {%v}, want {%v}", line, got, want)
		}
	}
}
