package config

import (
	"slices"
	"strings"
	"testing"
	"time"
)

func fromFile(t *testing.T, text string) Input {
	t.Helper()
	return Input{Args: []string{"--config-file", writeFile(t, text)}}
}

const scheduled = "backup-schedule: '@daily'\nbackup-to: d\n"

// TestBareDurations checks that a number of days or hours is not silently taken for nanoseconds.
func TestBareDurations(t *testing.T) {
	for _, line := range []string{"backup-keep-for: 30", "history-retention: 24", "History-Retention: 86400", "history-retention: 999999999", `backup-keep-for: "30"`} {
		key, _, _ := strings.Cut(strings.ToLower(line), ":")
		if _, _, err := Load(fromFile(t, scheduled+line)); err == nil || !strings.Contains(err.Error(), key+": ") || !strings.Contains(err.Error(), "7d") {
			t.Errorf("%s: got error %v, want one that names the key and shows a unit", line, err)
		}
	}
	for line, want := range map[string][]string{
		"history-retention: 0":                           nil,
		"history-retention: 500ms":                       nil,
		"history-retention: 1000000000":                  {"history-retention"},
		"backup-keep-for: 2592000000000000":              {"backup-keep-for"},
		"watch-progress-notify-interval: 5000000000":     nil,
		"discovery-config: {client: {dial-timeout: 5}}":  {"discovery-dial-timeout"},
		"corrupt-check-time: 60":                         {"corrupt-check-time"},
		"experimental-watch-progress-notify-interval: 5": {"experimental-watch-progress-notify-interval", "watch-progress-notify-interval"},
	} {
		if _, warnings := load(t, fromFile(t, scheduled+line)); !slices.Equal(warnedFlags(warnings), want) {
			t.Errorf("%s: got warnings %v, want them for %v", line, warnings, want)
		}
	}
}

func TestDaysAndSizes(t *testing.T) {
	const day = 24 * time.Hour
	args, environ, file := []string{}, []string{}, ""
	for name, value := range map[string]string{
		"backup-schedule": "0 2 * * *", "backup-to": "d", "backup-keep-for": "2w", "history-retention": "7d", "corrupt-check-time": "1d12h",
		"auto-compaction-retention": "3d", "quota-backend-bytes": "8GiB", "max-request-bytes": "512MB",
	} {
		args, environ, file = append(args, "--"+name, value), append(environ, Variables(name)[0]+"="+value), file+name+": "+value+"\n"
	}
	for _, in := range []Input{{Args: args}, {Environ: environ}, fromFile(t, file)} {
		o, warnings := load(t, in)
		c, _ := o.AutoCompaction()
		if o.BackupKeepFor != 14*day || o.HistoryRetention != 7*day || o.CorruptCheckTime != 36*time.Hour || c.Period != 3*day ||
			o.QuotaBackendBytes != 8<<30 || o.MaxRequestBytes != 512e6 || len(warnedFlags(warnings)) > 0 {
			t.Errorf("%v: got warnings %v and options %+v", in, warnings, o)
		}
	}
	for _, in := range []Input{{Args: []string{"--max-request-bytes=-1"}}, {Args: []string{"--quota-backend-bytes=1,5GB"}}, fromFile(t, `max-request-bytes: "-1"`)} {
		if _, _, err := Load(in); err == nil {
			t.Errorf("%v: got no error", in)
		}
	}
}
