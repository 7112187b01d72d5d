//go:build chart

package chart

import (
	"slices"
	"strings"
	"testing"
)

func TestRenderWitness(t *testing.T) {
	const (
		bucket = "witness: {s3: {bucket: votes}}"
		access = "endpoint: 'https://s3.example', region: r, existingSecret: s3"
	)
	for values, want := range map[string]struct {
		place  string
		claims int
		backup bool
	}{
		"witness: {s3: {bucket: votes, prefix: 'a: $(POD_NAME)'}}":    {place: "s3://votes/a: $(POD_NAME)"},
		bucket + ", backup: {s3: {" + access + "}}":                   {place: "s3://votes/ns/keelson"},
		bucket + ", backup: {s3: {bucket: backups, " + access + "}}":  {place: "s3://votes/ns/keelson", backup: true},
		bucket + ", backup: {existingClaim: c, s3: {" + access + "}}": {place: "s3://votes/ns/keelson", claims: 1, backup: true},
		"witness: {existingClaim: 'true', s3: null}":                  {place: "/witness", claims: 1},
		"witness: {existingClaim: w}, backup: {existingClaim: c}":     {place: "/witness", claims: 2, backup: true},
		"witness: {existingClaim: c}, backup: {existingClaim: c}":     {place: "/backup", claims: 1, backup: true},
	} {
		all := render(t, name, "{replicas: 2, "+values+"}")
		opts, environ := all.options(t)
		if opts.Witness != want.place || (opts.BackupContinuous != 0) != want.backup {
			t.Errorf("%s is read as %+v, want %+v", values, opts, want)
		}
		if strings.Contains(values, access) && (opts.BackupS3.Endpoint == "" || !slices.Contains(environ, "AWS_SECRET_ACCESS_KEY=")) {
			t.Errorf("%s gives the endpoint %q and the variables %q, want the access to S3", values, opts.BackupS3.Endpoint, environ)
		}
		servers := all.find(t, "^StatefulSet/").text
		if got := strings.Count(servers, "claimName:"); got != want.claims {
			t.Errorf("%s mounts %d claims, want %d", values, got, want.claims)
		}
		if strings.HasPrefix(want.place, "/") && !strings.Contains(servers, "mountPath: "+want.place+"}") {
			t.Errorf("%s does not mount %s", values, want.place)
		}
	}
}

func TestRenderWitnessRefusals(t *testing.T) {
	const pair = "replicas: 2, witness: "
	for values, want := range map[string]string{
		"replicas: 2":                                              "needs witness.s3.bucket or witness.existingClaim",
		"witness: {existingClaim: x}":                              "witness.existingClaim has no effect unless replicas is 2",
		"replicas: 1, witness: {s3: {bucket: x}}":                  "witness.s3.bucket has no effect unless replicas is 2",
		pair + "{existingClaim: x}, postgres: {existingSecret: x}": "has no effect on Postgres",
		pair + "{existingClaim: x, s3: {bucket: x}}":               "choose a claim or a bucket",
		pair + "{existingClaim: x, s3: {prefix: x}}":               "witness.s3.prefix needs",
		pair + "{s3: {bucket: 's3://x'}}":                          "bucket",
		pair + "{s3: {bucket: x, endpoint: x}}":                    "endpoint",
		pair + "{s3: {bucket: x}}, backup: {s3: {prefix: x}}":      "backup.s3.prefix needs",
		pair + "{existingClaim: x}, backup: {s3: {region: x}}":     "backup.s3.region needs",
		pair + "{existingClaim: x}, extraArgs: [--witness=/x]":     "must not have --witness",
	} {
		if _, err := template(t, name, "{"+values+"}"); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s gives the error %v, want one with %q", values, err, want)
		}
	}
}

// TestRenderResizeToPair checks that the hook sets the size 2 only if the release has members, and another size.
func TestRenderResizeToPair(t *testing.T) {
	for values, want := range map[string]string{
		"replicas: 1":                                "--timeout=240s",
		"{replicas: 3, witness: null}":               "--timeout=240s",
		"{replicas: 2, witness: {existingClaim: x}}": "--help",
		"migrate: {from: 'http://old:2379'}":         "--help",
	} {
		if got := render(t, name, values).find(t, "^ConfigMap/.*-record").Data["RESIZE_TO_2"]; got != want {
			t.Errorf("after %s the hook gets %q, want %q", values, got, want)
		}
	}
}

// TestRenderRestoreOfPair checks that a restore from a claim does not get the flags for the witness's bucket.
func TestRenderRestoreOfPair(t *testing.T) {
	all := render(t, name, "{replicas: 2, witness: {s3: {bucket: b}}, restore: {to: 1d}, backup: {existingClaim: c, s3: {region: r}}}")
	if job := all.find(t, "^Job/keelson-restore").text; strings.Contains(job, "--backup-s3-") {
		t.Errorf("the Job has flags for S3:\n%s", job)
	}
}
