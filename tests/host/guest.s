# The guest: a boot sector, because a nested Linux would take many minutes to boot under emulation.
#
# It writes "ready" to its serial port. For each byte N that it then receives, it reads 32 KiB through the BIOS, from
# 64 KiB into the Nth MiB of its disk. It answers with the BIOS's status, which is 0 after a success, and with the 32-bit
# checksum that `Image.checksum` also computes.

        .code16
        xor %ax, %ax
        mov %ax, %ds
        cld
        sti
        mov $greeting, %si
        mov $6, %cx
send:   mov $0x3f8, %dx
        rep outsb

idle:   hlt
        # Eject the PCI devices that QEMU wants to remove, as an operating system would, so that volumes can be detached.
        mov $0xae04, %dx
        in %dx, %eax
        mov $0xae08, %dx
        out %eax, %dx
        mov $0x3fd, %dx
        in %dx, %al
        test $1, %al
        jz idle

        mov $0x3f8, %dx
        in %dx, %al
        movzbl %al, %eax
        shl $11, %eax
        add $128, %eax
        mov %eax, sector
        movw $64, count
        mov $request, %si
        mov $0x80, %dl
        mov $0x42, %ah
        int $0x13
        mov %ah, answer

        xor %ebx, %ebx
        mov $0x8000, %si
        mov $8192, %cx
sum:    lodsl
        imul $31, %ebx
        add %eax, %ebx
        loop sum
        mov %ebx, answer + 1
        mov $answer, %si
        mov $5, %cx
        jmp send

greeting: .ascii "ready\n"
answer: .fill 5
request: .word 16
count:  .word 0, 0x8000, 0
sector: .quad 0

        # Nova and the edge refuse a boot sector without a partition.
        .org 446
        .long 0x00020080, 0x00030083, 1, 2047
        .org 510
        .word 0xaa55
