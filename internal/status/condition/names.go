package condition

// Name identifies a condition. It is the label of the metric, and must never change. docs/reference/conditions.md explains each one.
type Name string

// Conditions of the backup.
const (
	// BuriedWrites: the backup has writes that the store lacks, and no operator has accepted their loss.
	BuriedWrites Name = "buried_writes"
	// BackupRival: another running server writes another history of this store to the same place.
	BackupRival Name = "backup_rival"
	// BackupUnencrypted: the backup was encrypted, and the server has no recipient. It uploads nothing.
	BackupUnencrypted Name = "backup_unencrypted"
	// BackupNotShared: the uploads of the server in charge do not arrive in this server's place.
	BackupNotShared Name = "backup_not_shared"
	// NewerBackup: the server waits, because a backup has newer data than those that it would serve.
	NewerBackup Name = "newer_backup"
	// BackupInUse: an empty server waits, because another server still writes the backup.
	BackupInUse Name = "backup_in_use"
	// SeveralStores: the place has the backups of several stores, so an empty server waits, or would wait.
	SeveralStores Name = "several_stores"
)

// Conditions of the scheduled backups.
const (
	// BuriedSnapshot is BuriedWrites for a snapshot.
	BuriedSnapshot Name = "buried_snapshot"
	// SnapshotsUnencrypted is BackupUnencrypted for the snapshots.
	SnapshotsUnencrypted Name = "snapshots_unencrypted"
)

// Conditions of a member.
const (
	// Superseded: the cluster has gone on with another history. This member keeps its data, and does not serve.
	Superseded Name = "superseded"
	// RivalCluster: this member serves, and a peer holds another history of the cluster.
	RivalCluster Name = "rival_cluster"
	// WrongVolume: the data directory belongs to another member.
	WrongVolume Name = "wrong_volume"
	// DamagedMember: the member cannot run on its data, and keeps them until a cluster that has its writes admits it.
	DamagedMember Name = "damaged_member"
)

// Conditions of a member with a witness. Kinds describes them.
const (
	OneDisk        Name = "one_disk"
	NoFailover     Name = "no_failover"
	WitnessFailing Name = "witness_failing"
	WitnessUnused  Name = "witness_unused"
	AwaitsPartner  Name = "awaits_partner"
)

// Conditions of a shared database.
const (
	// WritesLost: the database has lost writes that a server had acknowledged.
	WritesLost Name = "writes_lost"
	// CatalogWentBack: the catalog of a host has lost changes that a host had seen.
	CatalogWentBack Name = "catalog_went_back"
)

// Conditions of a host's backup.
const (
	// BackupBehind: a store was unloaded before its continuous backup had all its writes.
	BackupBehind Name = "backup_behind"
	// CatalogUnsaved: a change of the catalog could not be backed up.
	CatalogUnsaved Name = "catalog_unsaved"
	// NewerCatalog: the backup has a store, or a change of one, that the catalog lacks.
	NewerCatalog Name = "newer_catalog"
	// ServerKeyMissing: a store was recovered without the key of its server certificate.
	ServerKeyMissing Name = "server_key_missing"
)

// Conditions of a store that a host cannot serve.
const (
	// StoreFailed: the store cannot be loaded, has stopped with an error, or refuses all requests.
	StoreFailed Name = "store_failed"
	// DamagedEntry: the store's entry in the catalog cannot be read.
	DamagedEntry Name = "damaged_entry"
)

// Conditions of a standby, and of its source. Kinds describes them.
const (
	Standby        Name = "standby"
	StandbyBehind  Name = "standby_behind"
	SourceUnusable Name = "source_unusable"
	SourceChanged  Name = "source_changed"
	OldSource      Name = "old_source"
	SourceUnfenced Name = "source_unfenced"
	Fenced         Name = "fenced"
)

// KinePutBack says that kine's file was replaced or removed under a running server.
const KinePutBack Name = "kine_put_back"

// KineUnnoted says that kine's file cannot be updated, or that its table in Postgres cannot be sealed.
const KineUnnoted Name = "kine_unnoted"

// CheckHangs says that a Check has not returned, so its conditions are unknown. The List sets it.
const CheckHangs Name = "check_hangs"

// Conditions of a store that runs. Kinds describes them.
const (
	DiskFull            Name = "disk_full"
	DiskLow             Name = "disk_low"
	SlowDisk            Name = "slow_disk"
	StorageFailing      Name = "storage_failing"
	NoSpace             Name = "no_space"
	NearlyFull          Name = "nearly_full"
	FullSoon            Name = "full_soon"
	AtQuota             Name = "at_quota"
	NoCompaction        Name = "no_compaction"
	OldBytes            Name = "old_bytes"
	Retained            Name = "retained"
	FreeSpace           Name = "free_space"
	Corrupt             Name = "corrupt"
	DamagedValue        Name = "damaged_value"
	NoLeader            Name = "no_leader"
	MemberAway          Name = "member_away"
	BackupFailing       Name = "backup_failing"
	BackupLate          Name = "backup_late"
	NoBackup            Name = "no_backup"
	NoReplacement       Name = "no_replacement"
	URLUnusable         Name = "url_unusable"
	RestartUnsafe       Name = "restart_unsafe"
	BackupLost          Name = "backup_lost"
	CertificateExpiring Name = "certificate_expiring"
	CertificateUnusable Name = "certificate_unusable"
	ClientExpiring      Name = "client_expiring"
	RotationUnfinished  Name = "rotation_unfinished"
	CAMissing           Name = "ca_missing"
	EvictionUnfinished  Name = "eviction_unfinished"
	Evicted             Name = "evicted"
)
