//go:build chart

package chart

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/server/config"
)

// object has the fields of rendered objects that the tests look at.
type object struct {
	Kind     string
	Metadata struct{ Name string }
	Data     map[string]string
	Spec     struct {
		SecretName string
		Selector   map[string]any
		Template   struct {
			Metadata struct{ Labels map[string]string }
			Spec     struct {
				Containers []struct {
					Args []string
					Env  []struct{ Name, Value string }
				}
				Volumes []struct{ Secret struct{ SecretName string } }
			}
		}
		Groups []struct {
			Rules []struct{ Alert, Expr string }
		}
	}
	text string
}

type objects []object

func template(t *testing.T, release, values string) (string, error) {
	return templateChart(t, chart, release, values)
}

func templateChart(t *testing.T, chart, release, values string) (string, error) {
	return run(t.Context(), values, "helm", "template", release, chart, "--namespace=ns", "--kube-version=1.30.0", "--values=-")
}

func render(t *testing.T, release, values string) objects {
	t.Helper()
	return renderChart(t, chart, release, values)
}

func renderChart(t *testing.T, chart, release, values string) (all objects) {
	t.Helper()
	out, err := templateChart(t, chart, release, values)
	if err != nil {
		t.Fatal(err)
	}
	for text := range strings.SplitSeq(out, "\n---\n") {
		o := object{text: text}
		if _, err := yaml.YAMLToJSONStrict([]byte(text)); err != nil {
			t.Fatalf("%v in\n%s", err, text)
		}
		if err := yaml.Unmarshal([]byte(text), &o); err != nil {
			t.Fatalf("%v in\n%s", err, text)
		}
		all = append(all, o)
	}
	return all
}

// find returns the first object whose kind and name, as in Secret/name, match a pattern.
func (all objects) find(t *testing.T, pattern string) object {
	t.Helper()
	i := slices.IndexFunc(all, func(o object) bool { return regexp.MustCompile(pattern).MatchString(o.Kind + "/" + o.Metadata.Name) })
	if i < 0 {
		t.Fatalf("there is no %s", pattern)
	}
	return all[i]
}

// options loads the first pod's flags and variables as the server does. There must be no warning.
func (all objects) options(t *testing.T) (config.Options, []string) {
	t.Helper()
	servers := all.find(t, "^(StatefulSet|Deployment)/")
	container := servers.Spec.Template.Spec.Containers[0]
	kubelet := strings.NewReplacer("$$", "$", "$(POD_NAME)", servers.Metadata.Name+"-0")
	var in config.Input
	for _, arg := range container.Args {
		in.Args = append(in.Args, kubelet.Replace(arg))
	}
	for _, v := range container.Env {
		if v.Name == "KEELSON_DATASTORE" {
			v.Value = "postgresql://app:secret@db-rw.ns:5432/app"
		}
		in.Environ = append(in.Environ, v.Name+"="+kubelet.Replace(v.Value))
	}
	opts, warnings, err := config.Load(in)
	if err != nil || len(warnings) > 0 {
		t.Fatalf("load %v: error %v, warnings %v; want neither", in, err, warnings)
	}
	return opts, in.Environ
}

func TestRenderLint(t *testing.T) {
	if _, err := run(t.Context(), "", "helm", "lint", "--strict", "--kube-version=1.30.0", chart); err != nil {
		t.Error(err)
	}
}

func TestRenderFlags(t *testing.T) {
	const odd = `a "b" 'c': #$(POD_NAME) $$ {{ d }} \ <ü> @?`
	quoted := fmt.Sprintf("%q", odd)
	for values, ok := range map[string]func(o config.Options) bool{
		"{}": func(o config.Options) bool {
			return o.Name == "keelson-0" && o.PeerTLS.ClientCertAuth && o.AdvertiseClientURLs.String() == "https://keelson-0.keelson-headless.ns.svc.cluster.local:2379"
		},
		"{replicas: 1, peerTLS: {enabled: false}, allowOpenAccess: true}": func(o config.Options) bool { return o.ListenPeerURLs.String() == "http://0.0.0.0:2380" },
		"{replicas: 5, clusterDomain: k8s.example, clientTLS: {enabled: true, requireCertificate: true}, auth: {existingSecret: '1'}}": func(o config.Options) bool {
			return o.ClientTLS.ClientCertAuth && o.AdvertiseClientURLs.String() == "https://keelson-0.keelson-headless.ns.svc.k8s.example:2379"
		},
		"{replicas: 2, postgres: {existingSecret: db, schema: other}}": func(o config.Options) bool { return o.DatastoreName == "other" },
		"{backup: {s3: {bucket: backups}}}":                            func(o config.Options) bool { return o.BackupTo == "s3://backups/ns/keelson" },
		"{backup: {existingClaim: 'true'}}":                            func(o config.Options) bool { return o.BackupTo == "/backup/keelson" && o.RestoreIfEmpty },
		"{backup: {restoreIfEmpty: false, s3: {bucket: backups, prefix: " + quoted + "}}}": func(o config.Options) bool {
			return o.BackupDestination().Prefix() == odd+"/" && !o.RestoreIfEmpty
		},
		fmt.Sprintf("{extraArgs: [%q]}", "--snapshot-dir="+odd): func(o config.Options) bool { return o.SnapshotDir == odd },
	} {
		if opts, _ := render(t, name, values).options(t); !ok(opts) {
			t.Errorf("%s is read as %+v", values, opts)
		}
	}
}

// TestRenderAccess checks what a client needs. Only allowOpenAccess gives a release that every pod can read.
func TestRenderAccess(t *testing.T) {
	const auth, refused = "auth: {existingSecret: root}", "set allowOpenAccess=true"
	for values, want := range map[string]string{
		"":                                    "TLS certificate",
		"postgres: {existingSecret: db}":      "TLS certificate",
		"clientTLS: {enabled: true}":          "TLS certificate",
		"clientTLS: {existingSecret: own}":    "TLS certificate",
		auth:                                  "password",
		auth + ", clientTLS: {enabled: true}": "TLS password",
		auth + ", clientTLS: {requireCertificate: true}":         "TLS certificate password",
		"allowOpenAccess: true":                                  "",
		"allowOpenAccess: true, clientTLS: {enabled: true}":      "TLS",
		"clientTLS: {enabled: false}":                            refused,
		"clientTLS: {enabled: true, requireCertificate: false}":  refused,
		"clientTLS: {enabled: false, requireCertificate: false}": refused, // as after --reuse-values from 0.6
		"peerTLS: {enabled: false}":                              refused,
	} {
		values = "{" + values + "}"
		if _, err := template(t, name, values); err != nil || want == refused {
			if err == nil || want != refused || !strings.Contains(err.Error(), refused) {
				t.Errorf("%s gives the error %v, want %q", values, err, want)
			}
			continue
		}
		all := render(t, name, values)
		o, _ := all.options(t)
		var needs []string
		for i, needed := range []bool{o.ClientTLS.CertFile != "", o.ClientTLS.ClientCertAuth, o.InitialRootPasswordFile != ""} {
			if needed {
				needs = append(needs, []string{"TLS", "certificate", "password"}[i])
			}
		}
		if got := strings.Join(needs, " "); got != want {
			t.Errorf("%s: a client needs %q, want %q", values, got, want)
		}
		if has := strings.Contains(all.find(t, "^Pod/").text, "ETCDCTL_CERT"); has != o.ClientTLS.ClientCertAuth {
			t.Errorf("%s: the chart's own client has a certificate: %v", values, has)
		}
	}
}

// The server reads the limit from its cgroup. A GOMEMLIMIT of the chart would hide a later resize of the pod.
func TestRenderMemoryLimit(t *testing.T) {
	const limit = "resources: {limits: {memory: 1Gi}}"
	for values, want := range map[string][]string{limit: nil, limit + "\nextraEnv: [{name: GOMEMLIMIT, value: 900MiB}]": {"GOMEMLIMIT=900MiB"}} {
		_, environ := render(t, name, values).options(t)
		got := slices.DeleteFunc(environ, func(e string) bool { return !strings.HasPrefix(e, "GOMEMLIMIT=") })
		if !slices.Equal(got, want) {
			t.Errorf("%s gives %q, want %q", values, got, want)
		}
	}
}

func TestRenderLongNames(t *testing.T) {
	var names []string
	for _, last := range []string{"a", "b"} {
		all := render(t, strings.Repeat("x", 52)+last, "{}")
		all.options(t)
		names = append(names, all.find(t, "^StatefulSet/").Metadata.Name)
		for _, o := range all {
			if limit := map[string]int{"StatefulSet": 52, "Service": 63, "Job": 63, "Pod": 63}[o.Kind]; limit > 0 && len(o.Metadata.Name) > limit {
				t.Errorf("the name of the %s %s is too long", o.Kind, o.Metadata.Name)
			}
		}
	}
	if names[0] == names[1] {
		t.Errorf("two releases have the name %s", names[0])
	}
	if _, err := template(t, "1.st", "{}"); err == nil || !strings.Contains(err.Error(), "set fullnameOverride") {
		t.Errorf("a name that no Service can have gives the error %v", err)
	}
}

func TestRenderRefusals(t *testing.T) {
	for values, want := range map[string]string{
		"replicaCount: 3":                                            "replicaCount",
		"clientTLS: {enable: true}":                                  "enable",
		"resources: {limits: {memory: 512m}}":                        "memory",
		"podLabels: {app.kubernetes.io/name: x}":                     "app.kubernetes.io/name",
		"extraArgs: ['--log-level debug']":                           "extraArgs",
		"replicas: 4":                                                "replicas must be 1, 2, 3 or 5",
		"postgres: {schema: x}":                                      "postgres.schema needs",
		"{postgres: {existingSecret: x}, persistence: {size: 1Gi}}":  "persistence.size has no effect",
		"{peerTLS: {enabled: false}, auth: {existingSecret: x}}":     "auth.existingSecret needs peerTLS",
		"peerTLS: {existingSecret: x, issuerRef: {name: x}}":         "peerTLS.issuerRef has no effect",
		"clientTLS: {enabled: false, requireCertificate: true}":      "requireCertificate needs clientTLS.enabled",
		"auth: {key: x}":                                             "auth.key needs",
		"backup: {interval: 1s}":                                     "backup.interval needs",
		"backup: {existingClaim: x, interval: 2h}":                   "interval",
		"{postgres: {existingSecret: x}, peerTLS: {enabled: false}}": "peerTLS.enabled has no effect",
		"backup: {s3: {prefix: x}}":                                  "backup.s3.prefix needs",
		"backup: {existingClaim: x, s3: {bucket: x}}":                "choose a claim or a bucket",
		"backup: {s3: {bucket: b, prefix: 'a?b=c'}}":                 "would be a query or a login",
		"backup: {s3: {bucket: 't:b', prefix: a@b}}":                 "would be a query or a login",
		"backup: {existingClaim: x, recipients: [age1x]}":            "needs backup.identitySecret",
		"restore: {to: 1d}":                                          "restore.to needs backup",
		"restore: {snapshot: a.db}":                                  "needs restore.existingClaim",
		"restore: {snapshot: 's3://b/k', to: 1d}":                    "second source",
		"restore: {from: other}":                                     "restore.from needs",
		"{postgres: {existingSecret: x}, restore: {to: 1d}}":         "restore fills a volume",
		"migrate: {tlsSecret: x}":                                    "needs an https URL",
		"migrate: {from: 'http://root:word@old:2379'}":               "migrate.from must not have a user",
		"backup: {s3: {bucket: x, endpoint: 'https://a:b@s3'}}":      "backup.s3.endpoint must not have a user",
		"monitoring: {prometheusRule: true}":                         "needs monitoring.serviceMonitor",
		"extraArgs: [--peers=x]":                                     "must not have --peers",
		"extraArgs: [--force-new-cluster]":                           "must not have --force-new-cluster",
		"extraEnv: [{name: KEELSON_PEERS, value: x}]":                "must not have KEELSON_PEERS",
	} {
		_, err := template(t, name, values)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s gives the error %v, want one with %q", values, err, want)
		}
	}
}

// TestRenderCertificates checks that a server's certificate has all its names, and that no client's certificate opens the peer port.
func TestRenderCertificates(t *testing.T) {
	all := render(t, name, "clientTLS: {enabled: true, extraNames: [etcd.example]}")
	verify := func(role, authority, host string) error {
		var own, other struct{ Data map[string][]byte }
		for secret, to := range map[string]any{role: &own, authority: &other} {
			if err := yaml.Unmarshal([]byte(all.find(t, "^Secret/keelson-"+secret+"$").text), to); err != nil {
				t.Fatal(err)
			}
		}
		pair, err := tls.X509KeyPair(own.Data["tls.crt"], own.Data["tls.key"])
		roots := x509.NewCertPool()
		if err != nil || !roots.AppendCertsFromPEM(other.Data["tls.crt"]) {
			t.Fatalf("%s or %s has no certificate; error %v", role, authority, err)
		}
		_, err = pair.Leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: host, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}})
		return err
	}
	const member = "keelson-4.keelson-headless.ns.svc.cluster.local"
	for _, c := range [][3]string{
		{"peer-tls", "peer-ca", member}, {"client-tls", "client-ca", ""},
		{"server-tls", "client-ca", member}, {"server-tls", "client-ca", "keelson.ns"}, {"server-tls", "client-ca", "etcd.example"},
	} {
		if err := verify(c[0], c[1], c[2]); err != nil {
			t.Errorf("%q: %v", c, err)
		}
	}
	for _, role := range []string{"client-tls", "server-tls"} {
		if verify(role, "peer-ca", "") == nil {
			t.Errorf("the members trust %s", role)
		}
	}
}

// TestRenderIssued checks that the servers mount what cert-manager issues, and that nothing is random then. GitOps tools need that.
func TestRenderIssued(t *testing.T) {
	const values = "{peerTLS: {issuerRef: {name: ca}}, clientTLS: {enabled: true, issuerRef: {name: ca, kind: ClusterIssuer}}}"
	all := render(t, name, values)
	servers := all.find(t, "^StatefulSet/")
	for _, role := range []string{"peer", "server"} {
		if secret := all.find(t, "^Certificate/keelson-"+role).Spec.SecretName; secret == "" || !strings.Contains(servers.text, `"`+secret+`"`) {
			t.Errorf("the servers do not mount %q", secret)
		}
	}
	if !slices.EqualFunc(all, render(t, name, values), func(a, b object) bool { return a.text == b.text }) {
		t.Error("two renderings differ")
	}
}

// TestRenderMonitoring checks that the chart has the alerts and the dashboard of deploy/, and that each alert selects only its release.
func TestRenderMonitoring(t *testing.T) {
	all := render(t, name, "monitoring: {serviceMonitor: true, prometheusRule: true, dashboard: true, labels: {release: prometheus}}")
	source, err := os.ReadFile("../../deploy/prometheus/rules.yaml")
	if err != nil {
		t.Fatal(err)
	}
	const job = `"keelson/ns/keelson"`
	alerts := 0
	for _, group := range all.find(t, "^PrometheusRule/").Spec.Groups {
		for _, rule := range group.Rules {
			if alerts++; strings.Contains(rule.Expr, "job=~") || !strings.Contains(rule.Expr, "job="+job) {
				t.Errorf("%s does not select the job: %s", rule.Alert, rule.Expr)
			}
		}
	}
	if want := strings.Count(string(source), "- alert:"); alerts != want {
		t.Errorf("the chart has %d alerts, want %d", alerts, want)
	}
	if monitor := all.find(t, "^ServiceMonitor/").text; !strings.Contains(monitor, job) || !strings.Contains(monitor, "release: prometheus") {
		t.Errorf("the ServiceMonitor lacks the job or the label:\n%s", monitor)
	}
	if dashboard := all.find(t, "^ConfigMap/keelson-dashboard").Data["keelson.json"]; !strings.Contains(dashboard, `"uid":"keelson"`) {
		t.Errorf("the dashboard is %.200s", dashboard)
	}
}
