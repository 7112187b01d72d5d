package sharedsettings

import "strings"

// The keys of Settings.Files. Most are the keys of the options that name the files. The two for JWT are parts of auth-token.
const (
	BucketCredentials = "backup-s3-credentials-file"
	BucketCA          = "backup-s3-trusted-ca-file"
	BackupIdentity    = "backup-identity-file"
	RootPassword      = "initial-root-password-file"
	StandbyCA         = "standby-cacert"
	StandbyCert       = "standby-cert"
	StandbyKey        = "standby-key"
	JWTPublicKey      = "pub-key"
	JWTPrivateKey     = "priv-key"
)

// FileKeys lists the keys of Settings.Files.
var FileKeys = []string{BucketCredentials, BucketCA, BackupIdentity, RootPassword, StandbyCA, StandbyCert, StandbyKey, JWTPublicKey, JWTPrivateKey}

// shared lists the options that travel as values, in the order of the newcomer's file.
var shared = strings.Fields(`
	witness standby-of
	backup-to backup-continuous backup-schedule backup-keep backup-keep-for restore-if-empty backup-store backup-recipient backup-unencrypted
	backup-s3-endpoint backup-s3-region backup-s3-addressing backup-s3-sse backup-s3-sse-kms-key-id
	history-retention history-certificate-names patrol-interval
	strict-reconfig-check max-learners heartbeat-interval election-timeout pre-vote snapshot-count snapshot-catchup-entries
	cipher-suites tls-min-version tls-max-version cors host-whitelist
	quota-backend-bytes bootstrap-defrag-threshold-megabytes max-txn-ops max-request-bytes max-concurrent-streams
	grpc-keepalive-min-time grpc-keepalive-interval grpc-keepalive-timeout enable-grpc-gateway
	auto-compaction-mode auto-compaction-retention compact-hash-check-time corrupt-check-time watch-progress-notify-interval
	warning-apply-duration warning-unary-request-duration
	auth-token auth-token-ttl bcrypt-cost
	enable-pprof metrics metrics-name-prefixes
	enable-distributed-tracing distributed-tracing-address distributed-tracing-service-name distributed-tracing-sampling-rate
	log-level log-format feature-gates`)
