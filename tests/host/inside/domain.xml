<!--
What Nova's libvirt driver writes for a server without a network, with three settings that spare the emulator:
virt_type = qemu, tb_cache_size = 16, and no VNC.
-->
<domain type="qemu">
  <uuid>{uuid}</uuid>
  <name>{name}</name>
  <memory>65536</memory>
  <vcpu>1</vcpu>
  <iothreads>1</iothreads>
  <metadata>
    <nova:instance xmlns:nova="http://openstack.org/xmlns/libvirt/nova/1.1">
      <nova:name>{name}</nova:name>
      <nova:root type="image" uuid="{image}"/>
    </nova:instance>
  </metadata>
  <sysinfo type="smbios">
    <system>
      <entry name="manufacturer">OpenStack Foundation</entry>
      <entry name="product">OpenStack Nova</entry>
      <entry name="serial">{uuid}</entry>
      <entry name="uuid">{uuid}</entry>
      <entry name="family">Virtual Machine</entry>
    </system>
  </sysinfo>
  <os>
    <type machine="pc">hvm</type>
    <boot dev="hd"/>
    <smbios mode="sysinfo"/>
  </os>
  <features>
    <acpi/>
    <apic/>
    <vmcoreinfo/>
    <tcg>
      <tb-cache unit="MiB">16</tb-cache>
    </tcg>
  </features>
  <clock offset="utc"/>
  <cpu mode="host-model" match="exact">
    <topology sockets="1" cores="1" threads="1"/>
  </cpu>
  <devices>
    <disk type="file" device="disk">
      <driver name="qemu" type="qcow2" {driver}/>
      <source file="{directory}/disk"/>
      <target dev="vda" bus="virtio"/>
    </disk>
    <serial type="pty">
      <log file="{directory}/console.log" append="off"/>
    </serial>
    <rng model="virtio">
      <backend model="random">/dev/urandom</backend>
    </rng>
    <controller type="usb" index="0" model="none"/>
    <memballoon model="virtio">
      <stats period="10"/>
    </memballoon>
  </devices>
</domain>
